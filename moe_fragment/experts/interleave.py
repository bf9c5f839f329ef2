"""Lets other computation run while a forward pass waits for tokens in transit.

That computation is another part of the micro-batch (`run_interleaved`), or the layers that shortcut experts bypass
(`in_background`). The waiting code runs in a greenlet of the same thread, and yields wherever it would wait for another
cluster. All ranks yield at the same points, so exchanges have the same order everywhere. Autograd runs a thread's nodes
in reverse order of creation, so backward is interleaved too.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from dataclasses import dataclass
from functools import partial

import torch
from greenlet import greenlet
from torch.utils._python_dispatch import _get_current_dispatch_mode_stack

from moe_fragment.compilation.saved_tensor_hooks import count_hooks, without_hooks
from moe_fragment.experts.forward_backward_overlap import current_overlap


@dataclass(frozen=True)
class _Scheduler:
    """State shared by several forward passes that take turns on one thread.

    Attributes:
        greenlet: the coroutine that schedules the passes. A pass pauses by switching to this coroutine.
        modes: the number of torch dispatch modes entered before the passes started. These stay active for all passes.
        hooks: the number of saved-tensor hooks installed before the passes started. These also stay active.
    """

    greenlet: greenlet
    modes: int
    hooks: int

    @staticmethod
    def here() -> _Scheduler:
        """Return a scheduler for passes that the calling code starts."""
        return _Scheduler(greenlet.getcurrent(), len(_get_current_dispatch_mode_stack()), count_hooks())

    def switch(self) -> None:
        """Pause the calling pass until this scheduler resumes it."""
        with _suspend_checkpointing(self):
            self.greenlet.switch()


_scheduler: ContextVar[_Scheduler | None] = ContextVar("scheduler", default=None)
"""The scheduler of the current part of a micro-batch."""
_foreground: ContextVar[_Scheduler | None] = ContextVar("foreground", default=None)
"""The caller of `in_background`, while its work runs."""


def yield_control() -> None:
    """Pause the current forward pass so that other work can run while its tokens are in transit.

    The other work is the layers that a shortcut bypasses, an overlapped backward pass, or the forward pass of another
    slice of the micro-batch. Control returns when that work has to wait too.
    """
    if (foreground := _foreground.get()) is not None:
        # Reentrant checkpointing disables gradients for the whole thread, which must not reach the other layers.
        if torch.is_grad_enabled():
            foreground.switch()
        return
    if (overlap := current_overlap.get()) is not None:
        overlap.yield_to_backward()
    if (scheduler := _scheduler.get()) is not None:
        scheduler.switch()


class BackgroundWork[T]:
    """A function that pauses whenever it calls `yield_control`."""

    def __init__(self, work: Callable[[], T]) -> None:
        self._results: list[T] = []
        self._greenlet = greenlet(lambda: self._results.append(work()))
        self._greenlet.gr_context = copy_context()
        self._greenlet.gr_context.run(_foreground.set, _Scheduler.here())
        self._greenlet.switch()

    def resume(self) -> None:
        """Run the function up to its next pause, unless it has ended."""
        if not self._greenlet.dead:
            yield_control()  # The function is about to wait, so the other passes take their turns first.
            self._greenlet.switch()

    def result(self) -> T:
        """Run the function to its end, and return its result."""
        while not self._greenlet.dead:
            self.resume()
        return self._results.pop()

    def cancel(self) -> None:
        """Unwind the function if it has not ended."""
        self._greenlet.throw()


@contextmanager
def in_background[T](work: Callable[[], T]) -> Iterator[BackgroundWork[T]]:
    """Run `work` until it first calls `yield_control`. The block continues it, and runs while it is paused."""
    background = BackgroundWork(work)
    try:
        yield background
    finally:
        background.cancel()


def run_interleaved[T](parts: Sequence[Callable[[], T]], on_switch: Callable[[int], None]) -> list[T]:
    """Run the callables in `parts` round-robin, switching whenever one calls `yield_control`. Return their results.

    `on_switch` receives the index of the part that runs next. Thread-local contexts that are active at a yield point,
    such as `torch.no_grad`, must be the same for all parts. Activation checkpointing is exempt, because its state is
    saved and restored at each switch.
    """
    if len(parts) == 1:
        on_switch(0)
        return [parts[0]()]
    results: dict[int, T] = {}
    scheduler = _Scheduler.here()

    def run(index: int) -> None:
        _scheduler.set(scheduler)
        results[index] = parts[index]()

    waiting = deque((index, greenlet(partial(run, index))) for index in range(len(parts)))
    for _, part in waiting:
        part.gr_context = copy_context()
    try:
        while waiting:
            index, part = waiting[0]
            on_switch(index)
            part.switch()
            waiting.popleft()
            if not part.dead:
                waiting.append((index, part))
    finally:
        for _, part in waiting:  # Parts remain only if one of them raised.
            part.throw()
    return [results[index] for index in range(len(parts))]


@contextmanager
def _suspend_checkpointing(scheduler: _Scheduler) -> Iterator[None]:
    """Temporarily remove the current forward pass's activation checkpointing state from the thread.

    Several forward passes take turns on one thread. The saved-tensor hooks and torch dispatch modes of a paused pass
    must not affect the other passes.
    """
    modes = _get_current_dispatch_mode_stack()[scheduler.modes :]
    for mode in reversed(modes):
        mode.__exit__(None, None, None)
    try:
        with without_hooks(keep=scheduler.hooks):
            yield
    finally:
        for mode in modes:
            mode.__enter__()
