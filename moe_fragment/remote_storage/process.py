"""Starts and stops the process that uploads a cluster's files.

A thread would compete with training for Python's global interpreter lock, because boto3 signs and sends its requests
in Python. The process needs nothing from training but the start and the end: it finds new checkpoints on the disk.
"""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
import time

from moe_fragment.coordination.secret import user_secret
from moe_fragment.remote_storage.record import SyncRecord
from moe_fragment.remote_storage.uploader import UploadJob
from moe_fragment.units import format_duration

GAVE_UP = 3
"""The exit code of an uploader that must not be started again."""


class UploadProcess:
    """The uploader of one attempt. The numbers of the attempts in `job` are filled in."""

    def __init__(self, job: UploadJob) -> None:
        self._job = job
        self._process = self._start()

    def _start(self) -> subprocess.Popen[bytes]:
        job = self._job
        record = SyncRecord.read(job.directory, job.address) or SyncRecord(address=job.address)
        # The record has the latest attempt in the bucket. The clock orders attempts that start during an outage.
        record.attempt = job.attempt = max(time.time_ns(), record.attempt + 1, job.attempt + 1)
        record.is_finishing, record.encrypted = False, bool(user_secret())
        record.own_attempt = job.attempt
        job.seen_attempt = record.seen_attempt
        with contextlib.suppress(OSError):  # the disk is full
            record.write(job.directory)
        command = [sys.executable, "-m", "moe_fragment.remote_storage"]
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        _send(process, job.model_dump_json())
        return process

    def restart_if_dead(self, step: int) -> None:
        """Start the uploader again if it has crashed or was killed. `step` is the current step of training."""
        if self._process.poll() not in (None, GAVE_UP):
            self.kill()
            self._job.resumed_step = step
            self._process = self._start()

    def finish(self, limit_s: float | None = None, final_step: int | None = None) -> str:
        """Wait for the upload of the newest checkpoint and the logs. Return why it failed, or an empty string.

        `final_step` is the last step of the run, if the run is complete.
        """
        _send(self._process, json.dumps(final_step))
        try:
            code = self._process.wait(limit_s)
        except subprocess.TimeoutExpired:
            return f"it took longer than {format_duration(limit_s or 0.0)}"
        else:
            assert self._process.stdout is not None
            reason = self._process.stdout.read().decode(errors="replace") if code == GAVE_UP else ""
            return reason or (f"the uploader ended with code {code}" if code else "")
        finally:
            self.kill()

    def kill(self) -> None:
        """End the uploader now. The bucket stays consistent."""
        with self._process:
            self._process.kill()


def _send(process: subprocess.Popen[bytes], line: str) -> None:
    assert process.stdin is not None
    with contextlib.suppress(BrokenPipeError, ValueError):  # the exit code tells
        process.stdin.write(f"{line}\n".encode())
