"""Decides when a cluster pushes each fragment of the model to the parameter server."""

from __future__ import annotations

import time
from collections import deque


class PushSchedule:
    """Staggers the pushes of `fragments` fragments over `every` steps, and measures this rank's step time."""

    def __init__(self, every: int, fragments: int) -> None:
        self._nominal = self._every = every
        self._next_due = [0] * fragments
        """The step after which each fragment is due next."""
        self.due: deque[int] = deque()
        """The fragments that wait to be pushed, oldest first."""
        self.step_s = 0.0
        """A running mean of the step time."""
        self._last_s = time.monotonic()

    def restart(self, step: int) -> None:
        """Continue after `step`, without counting the time since the previous step."""
        every = self._every
        parts = len(self._next_due)
        self._next_due = [step + 1 + ((i + 1) * every // parts - step - 1) % every for i in range(parts)]
        self._last_s = time.monotonic()

    def after_step(self, step: int) -> None:
        """Update the step time, and queue the fragments that are due after `step`."""
        now_s = time.monotonic()
        self.step_s += 0.2 * (now_s - self._last_s - self.step_s) if self.step_s else now_s - self._last_s
        self._last_s = now_s
        for index, next_due in enumerate(self._next_due):
            if step >= next_due:
                self._next_due[index] = step + self._every
                if index not in self.due:
                    self.due.append(index)

    def exclude(self, waited_s: float) -> None:
        """Leave a wait for other clusters out of the step time."""
        self._last_s += waited_s

    def scale(self, speed: float) -> None:
        """Shorten the interval of a cluster that has `speed` times the speed of the fastest one."""
        self._every = max(1, round(self._nominal * speed))

    def pushes_until(self, step: int) -> int:
        """Return how many pushes a cluster has made after `step` steps at the configured interval."""
        return step * len(self._next_due) // self._nominal
