"""One session of the PyTorch profiler on one rank. A failure ends the session, and never training.

The profiler follows the training thread and autograd's threads, and sees the kernels of all threads. It does not follow
other threads, because torch frees its buffers while they may still be recording an operator.
"""

from __future__ import annotations

import gzip
import os
import shutil
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path

import torch
from torch.profiler import ProfilerActivity, profile, supported_activities

from moe_fragment.backends.base import Backend
from moe_fragment.heap import trim_heap


class TraceRecording:
    """Records what `backend` computes. Call all methods in the training thread.

    Args:
        seconds: the time after which generation is no longer recorded. It may call the model any number of times.
        busy: returns a context manager that surrounds the work that may hold the GIL.

    Attributes:
        error: why there is no trace, or an empty string.
        is_cut_short: whether the recording has ended during generation.
    """

    def __init__(
        self, backend: Backend, seconds: float, busy: Callable[[], AbstractContextManager[None]]
    ) -> None:
        self.error = ""
        self.is_cut_short = False
        self._backend = backend
        self._seconds = seconds
        self._busy = busy
        self._thread = threading.current_thread()
        self._profiler: profile | None = None
        self._session = ExitStack()
        """Holds the running profiler and the hooks."""
        self._passes_to_skip = 0
        self._deadline_s = 0.0

    def start(self, skipped_passes: int) -> None:
        """Start recording now, or after a number of backward passes."""
        if not skipped_passes:
            self._start_profiler()
            return
        with self._containing_errors(), self._new_profiler():
            pass  # A process's first session takes seconds to start, which must not happen inside a step.
        self._passes_to_skip = skipped_passes
        self._session.callback(setattr, self._backend, "after_backward", self._backend.after_backward)
        self._backend.after_backward = self._count_pass

    def stop(self) -> None:
        """Stop recording, if that has not happened yet."""
        with self._containing_errors():
            self._session.close()

    def save(self, path: Path) -> int:
        """Stop recording, write a gzipped Chrome trace, and return its size in bytes. On failure, set `error`."""
        self.stop()
        size_bytes = 0
        if self._profiler is None and not self.error:
            self.error = "the step has ended without a backward pass"
        if self._profiler is not None and not self.error:
            with self._containing_errors():
                size_bytes = _export(self._profiler, path)
        self._profiler = None
        trim_heap()
        return size_bytes

    def _new_profiler(self) -> profile:
        if torch.autograd._profiler_enabled():
            raise RuntimeError("the script is running a profiler of its own")
        wanted = ("CPU", self._backend.device.type.upper())
        activities: list[ProfilerActivity] = [each for each in supported_activities() if each.name in wanted]
        return profile(activities=activities)

    def _start_profiler(self) -> None:
        phases = self._backend.clock.phases
        with self._containing_errors():
            self._profiler = self._session.enter_context(self._new_profiler())
            self._deadline_s = time.monotonic() + self._seconds
            self._session.enter_context(
                self._backend.module.register_forward_pre_hook(self._limit_generation)
            )
            self._session.callback(setattr, phases, "is_tracing", False)
            phases.is_tracing = True

    def _count_pass(self) -> None:
        self._passes_to_skip -= 1
        if self._passes_to_skip == 0 and not self.error:
            self._start_profiler()

    def _limit_generation(self, *_: object) -> None:
        is_generating = not torch.is_grad_enabled() and threading.current_thread() is self._thread
        if is_generating and time.monotonic() > self._deadline_s:
            self.is_cut_short = True
            self.stop()

    @contextmanager
    def _containing_errors(self) -> Iterator[None]:
        try:
            with self._busy():
                yield
        except Exception as error:  # The type depends on the release of torch and on its device library.
            self.error = self.error or (str(error).strip() or type(error).__name__).splitlines()[0][:500]


def _export(profiler: profile, path: Path) -> int:
    """Write the trace atomically, and return its size. torch's own compression goes through /tmp, and is slower."""
    scratch = path.with_name(".partial")
    plain = scratch / path.stem
    packed = scratch / path.name
    try:
        scratch.mkdir(parents=True, exist_ok=True)
        profiler.export_chrome_trace(str(plain))
        if not _is_complete(plain):
            raise OSError(f"the profiler could not write to {path.parent}; is the disk full?")
        with plain.open("rb") as source, gzip.open(packed, "wb", compresslevel=1) as target:
            shutil.copyfileobj(source, target)
        return packed.replace(path).stat().st_size
    finally:
        shutil.rmtree(scratch, ignore_errors=True)


def _is_complete(path: Path) -> bool:
    """Return whether a trace has its last entry. Some releases of torch do not report a failed write."""
    with suppress(OSError), path.open("rb") as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - (1 << 14)))
        tail = file.read()
        return b'"traceName"' in tail and tail.rstrip().endswith(b"}")
    return False
