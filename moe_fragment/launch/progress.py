"""What a person sees of a run while it runs, on standard error.

In a terminal one line is rewritten, and no longer than the terminal is wide; elsewhere, such as in a log file, a new
line comes now and then.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Mapping

from tqdm import tqdm

from moe_fragment.units import format_size

_EVERY_S = 30.0
"""Time between two lines where there is no terminal."""
_BAR = 8
"""Columns that are left to the bar at least."""
_FORMAT = "{desc} {percentage:3.0f}%|{bar}| {n_fmt}/{total_fmt}, {remaining} left{postfix}"


class ProgressLine:
    """A line for what happens before the first step, then for steps.

    Args:
        steps: of the whole run, or a function that returns them once training has begun.
        name: of the run.
    """

    def __init__(self, steps: int | Callable[[], int], name: str) -> None:
        self._total = steps if callable(steps) else lambda: steps
        self._steps, self._name = 0, name
        self._waiting: tqdm | None = None
        self._bar: tqdm | None = None
        self._said = ""
        self._written = -_EVERY_S

    @property
    def _terminal(self) -> bool:
        return sys.stderr.isatty()  # it may close meanwhile

    def check(self) -> None:
        """The recipe is being checked; where lines stay there are none until something begins."""
        if self._terminal:
            self.wait("checking the recipe")

    def wait(self, what: str) -> None:
        """Say what keeps the first step waiting; call it often, it counts the seconds."""
        doing = f"{self._name}: {what}"
        if self._terminal:
            if self._waiting is None:
                form = "{desc} ({elapsed})"
                self._waiting = tqdm(desc=doing, bar_format=form, leave=False, dynamic_ncols=True)
            self._waiting.set_description_str(doing)
        elif what != self._said:
            self._said = what
            self.note(doing)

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
    ) -> None:
        """Move on to `step` (committed steps so far).

        `missing` has the first step without each cluster that takes no part. Where tokens travel in one of
        `exchange_every` steps only, `tokens_per_s`, `remote_fraction` and `wan_bytes` are means over so many.
        """
        self._steps = self._steps or self._total()
        figures = [
            *(f"without {name} since {first}" for name, first in (missing or {}).items()),
            # One cluster alone may read none, such as while its trunk is on the way.
            *([f"loss {loss:.3f}", f"{tokens_per_s:,.0f} tok/s"] if tokens_per_s else ["reads no data"]),
            f"{format_size(wan_bytes)}/step",
            f"{remote_fraction:.0%} remote"
            + (f" by 1 step in {exchange_every}" if exchange_every > 1 else ""),
        ]
        if not self._terminal:
            now = time.monotonic()
            if now - self._written >= _EVERY_S or step == self._steps:
                self._written = now
                self.note(f"{self._name}: step {step} of {self._steps}, {', '.join(figures)}")
            return
        if self._bar is None:
            self._end_waiting()
            self._bar = tqdm(
                total=self._steps, initial=step, desc=self._name, bar_format=_FORMAT, dynamic_ncols=True
            )
        room = os.get_terminal_size(sys.stderr.fileno()).columns - _BAR
        room -= len(f"{self._name} 100%|| {self._steps}/{self._steps}, 00:00 left")
        while figures and len(", ".join(["", *figures])) > room:
            figures.pop()
        self._bar.set_postfix_str(", ".join(figures), refresh=False)
        self._bar.update(step - self._bar.n)

    def note(self, message: str) -> None:
        """A line that stays, above the one that is rewritten."""
        tqdm.write(message, file=sys.stderr)  # tqdm's own choice, standard output, belongs to --json

    def close(self) -> None:
        """Leave the bar as it is."""
        self._end_waiting()
        if self._bar is not None:
            self._bar.refresh()
            self._bar.close()
            self._bar = None

    def _end_waiting(self) -> None:
        if self._waiting is not None:
            self._waiting.close()
            self._waiting = None
