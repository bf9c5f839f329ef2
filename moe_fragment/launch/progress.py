"""Progress output on stderr: a progress bar in a terminal, and periodic lines in a log file or pipe."""

from __future__ import annotations

import contextlib
import math
import os
import sys
import time
from collections import deque
from collections.abc import Callable, Mapping

from tqdm import tqdm

from moe_fragment.observe.expert_balance import ExpertBalance
from moe_fragment.units import format_duration, format_size

_EVERY_S = 30.0
"""Seconds between progress lines when stderr is not a terminal."""
_WINDOW = 200
"""The number of recent updates from which the time left is estimated."""
_MIN_BAR_COLUMNS = 8
_NOTABLE_DEAD_FRACTION = 0.1
"""Fewer dead experts are common in a fine-tune, and would only displace the throughput."""
_FORMAT = "{desc} {percentage:3.0f}%|{bar}| {n_fmt}/{total_fmt}, {remaining} left{postfix}"


class ProgressLine:
    """Shows the startup phase of a run, and then its training progress.

    `steps` is the total number of steps, or a function that returns it once training has begun.
    """

    def __init__(self, steps: int | Callable[[], int], name: str) -> None:
        self._total = steps if callable(steps) else lambda: steps
        self._steps, self._name = 0, name
        self._waiting: tqdm | None = None
        self._bar: tqdm | None = None
        self._activity = ""
        self._written = -_EVERY_S
        self._updates: deque[tuple[int, float]] = deque(maxlen=_WINDOW)
        """Recent steps, each with the time at which it was shown."""

    @property
    def _terminal(self) -> bool:
        return sys.stderr.isatty()  # not cached: the terminal may close

    def check(self) -> None:
        """Show that the recipe is being validated, if stderr is a terminal."""
        if self._terminal:
            self.wait("checking the recipe")

    def wait(self, activity: str) -> None:
        """Show the current startup activity. Call repeatedly to update the elapsed time."""
        description = f"{self._name}: {activity}"
        if self._terminal:
            if self._waiting is None:
                bar_format = "{desc} ({elapsed})"
                self._waiting = tqdm(desc=description, bar_format=bar_format, leave=False, dynamic_ncols=True)
            self._waiting.set_description_str(description)
        elif activity != self._activity:
            self._activity = activity
            self.note(description)

    def show(
        self,
        step: int,
        *,
        loss: float,
        tokens_per_s: float,
        remote_fraction: float,
        wan_bytes: float,
        missing: Mapping[str, int] | None = None,
        exchange_every: int = 1,
        experts: ExpertBalance | None = None,
    ) -> None:
        """Show training progress and the latest metrics.

        Args:
            step: number of completed steps.
            loss: training loss.
            tokens_per_s: input tokens per second, with or without a loss.
            remote_fraction: fraction of token-to-expert assignments that go to another cluster.
            wan_bytes: mean bytes sent between clusters per step.
            missing: the first step that each absent cluster missed, by cluster name.
            exchange_every: interval, in steps, at which tokens are sent to other clusters. `tokens_per_s` and
                `remote_fraction` are averages over this interval.
            experts: the experts' recent load. It is shown if at least a tenth of them are dead.
        """
        self._steps = self._total() or self._steps
        is_collapsed = experts is not None and experts.dead >= _NOTABLE_DEAD_FRACTION * experts.total
        figures = [
            *(f"without {name} since {first}" for name, first in (missing or {}).items()),
            # A cluster reads no data while it is catching up, for example.
            f"loss {loss:.3f}" if tokens_per_s else "reads no data",
            *([f"{experts.dead:,} of {experts.total:,} experts dead"] if experts and is_collapsed else []),
            *([f"{tokens_per_s:,.0f} tok/s"] if tokens_per_s else []),
            f"{format_size(wan_bytes)}/step",
            f"{remote_fraction:.0%} remote"
            + (f" by 1 step in {exchange_every}" if exchange_every > 1 else ""),
        ]
        if not self._terminal:
            now = time.monotonic()
            if left_s := self._estimate_time_left_s(step, now):
                figures.append(f"{format_duration(math.ceil(left_s))} left")
            if now - self._written >= _EVERY_S or step == self._steps:
                self._written = now
                self.note(f"{self._name}: step {step} of {self._steps}, {', '.join(figures)}")
            return
        if self._bar is None:
            self._end_waiting()
            self._bar = tqdm(
                total=self._steps,
                initial=step,
                desc=self._name,
                bar_format=_FORMAT,
                dynamic_ncols=True,
                smoothing=2 / _WINDOW,
            )
        room = os.get_terminal_size(sys.stderr.fileno()).columns - _MIN_BAR_COLUMNS
        room -= len(f"{self._name} 100%|| {self._steps}/{self._steps}, 00:00 left")
        while figures and len(", ".join(["", *figures])) > room:
            figures.pop()
        self._bar.total = self._steps
        self._bar.set_postfix_str(", ".join(figures), refresh=False)
        self._bar.update(step - self._bar.n)

    def note(self, message: str) -> None:
        """Print a permanent line above the progress bar."""
        # When a machine shuts down, the reader of the output may exit first. That must not prevent the last save.
        with contextlib.suppress(BrokenPipeError):
            tqdm.write(message, file=sys.stderr)  # tqdm defaults to stdout, which is reserved for --json

    def close(self) -> None:
        """Stop updating the progress bar and leave its final state on screen."""
        self._end_waiting()
        if self._bar is not None:
            self._bar.refresh()
            self._bar.close()
            self._bar = None

    def _estimate_time_left_s(self, step: int, now_s: float) -> float | None:
        """Record a step, and extrapolate the recent wall-clock time, which includes saves and evaluations."""
        if self._updates and step <= self._updates[-1][0]:  # The run has resumed from an earlier step.
            self._updates.clear()
        self._updates.append((step, now_s))
        first_step, first_s = self._updates[0]
        if step == first_step or step >= self._steps:
            return None
        return (now_s - first_s) / (step - first_step) * (self._steps - step)

    def _end_waiting(self) -> None:
        if self._waiting is not None:
            self._waiting.close()
            self._waiting = None
