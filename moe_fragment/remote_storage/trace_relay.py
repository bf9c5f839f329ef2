"""Carries a request for a trace through the bucket, for clusters that the user's machine cannot reach.

The command writes `request`. The cluster's uploader takes it, passes it on to the ranks, and writes each new state to
`reply`. Before the last one, it uploads the trace in parts. The command deletes all of these objects.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Generator
from pathlib import Path
from typing import NoReturn

from pydantic import BaseModel, ValidationError

from moe_fragment.remote_storage.bucket import Bucket, DamagedObjectError, OutageError, RemoteStorageError
from moe_fragment.remote_storage.heartbeat import INTERVAL_S
from moe_fragment.remote_storage.index import PART_BYTES
from moe_fragment.tracing.mailbox import TRACES, TraceMailbox
from moe_fragment.tracing.messages import TraceReply, TraceRequest, TraceState, failure
from moe_fragment.units import format_duration

_POLL_S = 1.0
_RELAY_DELAY_S = 30.0
"""The command waits this much longer than the uploader, whose reply gives the better reason."""
_STORE_ERRORS = (OutageError, RemoteStorageError)


class _Order(BaseModel):
    request: TraceRequest
    timeout_s: float


def relay_traces(bucket: Bucket, directory: Path) -> NoReturn:
    """Serve the requests to the cluster whose run directory is `directory`, until the process exits."""
    folder = _folder(directory.name)
    while True:
        with contextlib.suppress(*_STORE_ERRORS, OSError):
            if order := _read(bucket, f"{folder}/request", _Order):
                _serve(Bucket(bucket.address), directory, order)  # `bucket` does not retry
        time.sleep(INTERVAL_S)


def _serve(bucket: Bucket, directory: Path, order: _Order) -> None:
    folder = _folder(directory.name)
    bucket.clear(folder)
    with contextlib.closing(TraceMailbox(directory).ask(order.request, order.timeout_s)) as replies:
        for reply in replies:
            if reply.state is TraceState.DONE:
                with (directory / TRACES / reply.file).open("rb") as file:
                    for name in _parts(folder, reply):
                        bucket.write(name, file.read(PART_BYTES))
            bucket.write(f"{folder}/reply", reply.model_dump_json().encode())


def ask_through_bucket(
    bucket: Bucket, cluster: str, request: TraceRequest, timeout_s: float, target: Path
) -> Generator[TraceReply]:
    """Do what `TraceMailbox.ask` does, and download the trace into the folder `target` before the last reply."""
    folder = _folder(cluster)
    bucket.write(f"{folder}/request", _Order(request=request, timeout_s=timeout_s).model_dump_json().encode())
    try:
        reply = None
        while reply is None or not reply.is_final:
            reply = _next_reply(bucket, cluster, request, reply, timeout_s + _RELAY_DELAY_S)
            if reply.state is TraceState.DONE:
                parts = [bucket.read(name) for name in _parts(folder, reply)]
                target.mkdir(parents=True, exist_ok=True)
                (target / reply.file).write_bytes(b"".join(parts))
            yield reply
    finally:
        with contextlib.suppress(*_STORE_ERRORS):  # The next request clears the folder too.
            bucket.clear(folder)


def _next_reply(
    bucket: Bucket, cluster: str, request: TraceRequest, previous: TraceReply | None, timeout_s: float
) -> TraceReply:
    deadline_s = time.monotonic() + timeout_s
    while time.monotonic() < deadline_s:
        index = bucket.read_index(cluster)
        reply = _read(bucket, f"{_folder(cluster)}/reply", TraceReply)
        if reply is not None and reply.id == request.id and reply != previous:
            return reply
        if index is None or index.state == "closed":
            return failure(request, "it has stopped training")
        time.sleep(_POLL_S)
    return failure(
        request,
        f"it has not answered through {bucket.address} for {format_duration(timeout_s)}; check "
        "`moe-fragment status`, or raise --timeout",
    )


def _read[T: BaseModel](bucket: Bucket, name: str, kind: type[T]) -> T | None:
    try:
        return kind.model_validate_json(bucket.read(name))
    except DamagedObjectError, ValidationError:  # The object is missing, or its writer lacks the secret.
        return None


def _folder(cluster: str) -> str:
    return f"clusters/{cluster}/trace"


def _parts(folder: str, reply: TraceReply) -> list[str]:
    count = -(-reply.size_bytes // PART_BYTES)
    return [f"{folder}/{reply.id}.{number:06d}" for number in range(count)]
