"""The two files in a cluster's run directory through which a trace is requested.

As with the preemption notice, rank 0 creates them before the first step and reads the request at every step. Both are
then overwritten in place: other hosts see that at once on a shared file system, and it needs no space on a full disk.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Generator
from pathlib import Path

from pydantic import BaseModel, ValidationError

from moe_fragment.run_directory import lock_holder
from moe_fragment.tracing.messages import TraceReply, TraceRequest, TraceState, failure
from moe_fragment.units import format_duration

TRACES = "traces"
"""The folder of the traces in a cluster's run directory."""
_FILE_BYTES = 4096
_POLL_S = 0.2


class TraceMailbox:
    """Holds the latest request to the cluster that runs in `directory`, and the latest reply."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._request = directory / ".trace_request"
        self._reply = directory / ".trace_reply"

    def open(self) -> None:
        """Accept requests from now on, and discard any to an earlier start. A full disk is ignored."""
        with contextlib.suppress(OSError):
            for path in (self._reply, self._request):
                path.write_bytes(b" " * _FILE_BYTES)

    def close(self) -> None:
        """Accept no more requests. The last reply stays."""
        with contextlib.suppress(OSError):
            self._request.unlink()

    def request(self) -> TraceRequest | None:
        """Return the latest request, unless it was withdrawn."""
        return _read(self._request, TraceRequest)

    def reply(self, reply: TraceReply) -> None:
        """Answer a request. If that fails, the command times out."""
        with contextlib.suppress(OSError):
            _overwrite(self._reply, reply.model_dump_json())

    def ask(self, request: TraceRequest, timeout_s: float) -> Generator[TraceReply]:
        """Send `request`, and yield each new state up to a final one. Closing the generator withdraws the request.

        `timeout_s` limits the wait for each reply.
        """
        try:
            _overwrite(self._request, request.model_dump_json())
        except FileNotFoundError:
            yield failure(
                request, "it is not training yet, or its release of moe_fragment cannot record traces"
            )
            return
        except OSError as error:
            yield failure(request, f"{self._request} cannot be written ({error.strerror})")
            return
        try:
            reply = TraceReply(id=request.id, state=TraceState.WAITING)
            yield reply
            while not reply.is_final:
                reply = self._next_reply(request, reply, timeout_s)
                yield reply
        finally:
            if self.request() == request:
                with contextlib.suppress(OSError):
                    _overwrite(self._request, "")

    def _next_reply(self, request: TraceRequest, previous: TraceReply, timeout_s: float) -> TraceReply:
        deadline_s = time.monotonic() + timeout_s
        has_seen_lock = False  # Some file systems do not show the locks of other hosts.
        while time.monotonic() < deadline_s:
            # A cluster replies before it ends, so the reply is read last.
            is_locked = lock_holder(self._directory) is not None
            has_ended = (has_seen_lock and not is_locked) or not self._request.exists()
            is_replaced = self.request() != request
            reply = _read(self._reply, TraceReply)
            if reply is not None and reply.id == request.id and reply != previous:
                return reply
            if has_ended:
                return failure(request, "it has stopped training")
            if is_replaced and previous.state is TraceState.WAITING:
                return failure(request, "it has restarted, or another command has asked it for a trace")
            has_seen_lock = is_locked
            time.sleep(_POLL_S)
        return failure(
            request,
            f"it has not answered for {format_duration(timeout_s)}. It answers between steps, and not during its "
            "first three; check `moe-fragment status`, or raise --timeout",
        )


def _overwrite(path: Path, text: str) -> None:
    with path.open("r+b") as file:
        file.write(text.encode().ljust(_FILE_BYTES))


def _read[T: BaseModel](path: Path, kind: type[T]) -> T | None:
    try:
        with path.open("rb") as file:
            data = file.read(_FILE_BYTES).strip()
        return kind.model_validate_json(data) if data else None
    except OSError, ValidationError:  # The file may be half written.
        return None
