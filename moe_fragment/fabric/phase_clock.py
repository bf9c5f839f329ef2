"""Splits a step's time into phases, and labels them in a profiler trace.

At any moment, a step is in at most one phase: an inner phase suspends the outer one. Passes that overlap take turns, so
this also holds across their threads. On an accelerator, each change of phase records one event, and a phase lasts from
its first event to the next. That includes the time for which the device waits for the host to launch kernels.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from itertools import pairwise

import torch

from moe_fragment.fabric.timestamp import Timestamp
from moe_fragment.observe.step_time import Phase


class PhaseClock:
    """Times the phases between `start` and `stop`. At other times, it only labels them.

    Attributes:
        current: the phase that is being timed, if any.
        is_tracing: whether phases and waits appear as ranges in the running PyTorch profiler.
    """

    def __init__(self) -> None:
        self.current: Phase | None = None
        self.is_tracing = False
        self._is_running = False
        self._device: torch.device | None = None
        self._changes: list[tuple[Timestamp, Phase | None]] = []
        self._waited_s: dict[Phase, float] = defaultdict(float)
        self._omitted: set[Phase] = set()

    def start(self, device: torch.device | None) -> None:
        """Begin a step, and time it on the accelerator `device`, or else on the host."""
        self._is_running = True
        self._device = device
        self._changes.clear()
        self._waited_s.clear()
        self._omitted.clear()

    def stop(self) -> dict[Phase, float]:
        """End the step, and return the seconds of the phases that occurred. This waits for the last of them."""
        self.cancel()
        seconds: dict[Phase, float] = defaultdict(float)
        # Once the last event has completed, no earlier one needs a wait.
        for (ended, _), (began, phase) in pairwise(reversed(self._changes)):
            if phase is not None and phase not in self._omitted:
                seconds[phase] += began.seconds_to(ended)
        return {phase: max(0.0, total_s - self._waited_s[phase]) for phase, total_s in seconds.items()}

    def cancel(self) -> None:
        """End the step without a result."""
        self.current = None
        self._is_running = False

    @contextmanager
    def phase(self, phase: Phase) -> Iterator[None]:
        """Count the `with` block as `phase`."""
        outer = self.current
        self._change_to(phase)
        try:
            with self.labelled(phase.label):
                yield
        finally:
            self._change_to(outer)

    def labelled(self, label: str) -> AbstractContextManager[object]:
        """Return a context manager that appears as a range in a trace, without being timed."""
        return torch.profiler.record_function(label) if self.is_tracing else nullcontext()

    def deduct(self, phase: Phase | None, waited_s: float) -> None:
        """Take a wait out of the phase in which it occurred."""
        if phase is not None:
            self._waited_s[phase] += waited_s

    def omit(self, phase: Phase) -> None:
        """Leave `phase` out of this step's result, because a part of it was not timed."""
        self._omitted.add(phase)

    def _change_to(self, phase: Phase | None) -> None:
        if self._is_running and phase is not self.current:
            self.current = phase
            self._changes.append((Timestamp(self._device), phase))
