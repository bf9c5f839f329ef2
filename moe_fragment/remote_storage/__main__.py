"""The uploader process of a cluster; see `process.py`.

The first line of standard input is the job. A second line asks for the last upload, and holds the run's final step or
`null`. If standard input closes, the training process has died, and this process exits at once. The reason for a
failure is written to standard output.
"""

from __future__ import annotations

import contextlib
import json
import os
import resource
import signal
import sys
import threading
import time
from queue import SimpleQueue
from typing import NoReturn

from moe_fragment.observe.layout import REMOTE_STORAGE
from moe_fragment.remote_storage.bucket import Bucket
from moe_fragment.remote_storage.events import report_event
from moe_fragment.remote_storage.heartbeat import send_heartbeats
from moe_fragment.remote_storage.process import GAVE_UP
from moe_fragment.remote_storage.trace_relay import relay_traces
from moe_fragment.remote_storage.uploader import SupersededError, Uploader, UploadJob
from moe_fragment.units import format_duration

_POLL_S, _RETRY_S = 0.25, 2.0


def main() -> NoReturn:
    """Upload until the last checkpoint is in the bucket."""
    # A scheduler may signal every process of a preempted job, which still has its last checkpoint to upload.
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT):
        signal.signal(number, signal.SIG_IGN)
    with contextlib.suppress(ValueError, OSError):  # several checkpoints are open, each with a file per rank
        resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    job = UploadJob.model_validate_json(sys.stdin.readline())
    requests: SimpleQueue[int | None] = SimpleQueue()
    threading.Thread(target=_watch_stdin, args=(requests,), name="lifeline", daemon=True).start()
    bucket = Bucket(job.address, patience_s=0.0)
    arguments = (bucket, job.directory, job.attempt)
    heartbeats = threading.Thread(target=send_heartbeats, args=arguments, name="heartbeat", daemon=True)
    uploader = Uploader(job, bucket)
    while not uploader.is_closed:
        if uploader.has_claimed and heartbeats.ident is None:
            heartbeats.start()
            threading.Thread(
                target=relay_traces, args=(bucket, job.directory), name="traces", daemon=True
            ).start()
        if not requests.empty():
            uploader.finish(requests.get())
        try:
            uploader.poll()
        except SupersededError as error:
            report_event(job.directory, REMOTE_STORAGE, f"warning: {error}", job.resumed_step)
            _give_up(str(error))
        if not uploader.is_closed:
            if uploader.is_stalled:
                cause = f": {uploader.problem}" if uploader.problem else ""
                _give_up(f"no progress for {format_duration(job.patience_s)}{cause}")
            time.sleep(_RETRY_S if uploader.problem else _POLL_S)
    if uploader.error:
        _give_up(uploader.error)
    os._exit(0)


def _watch_stdin(requests: SimpleQueue[int | None]) -> None:
    while line := sys.stdin.readline():
        requests.put(json.loads(line))
    os._exit(1)


def _give_up(reason: str) -> NoReturn:
    sys.stdout.write(reason[:1000])  # the pipe is read only after this process has exited
    sys.stdout.flush()
    os._exit(GAVE_UP)


if __name__ == "__main__":
    main()
