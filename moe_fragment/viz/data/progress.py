"""What a run did so far, summed over bins of steps; and a run that is followed for as long as it trains.

A log grows without end, what a reader can see does not: of each run a few thousand bins are kept, which double their
width whenever there are too many, and the last steps one by one. A refresh costs as much as what is new.

Axes: n bins, C clusters, K channels.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pandas as pd

from moe_fragment.observe import RunLog
from moe_fragment.observe.layout import METRICS_FILE, SCHEMA_FILE
from moe_fragment.viz.charts import Floats
from moe_fragment.viz.data.traffic import MOST, Steps, bins
from moe_fragment.viz.run import Run

SUMMED = (
    "tokens",
    "step_s",
    "compute_s",
    "local_wait_s",
    "wan_wait_s",
    "wan_hidden_s",
    "remote_pairs",
    "local_pairs",
)
"""Scalars of the log that are kept; beside them `recorded` steps, those from which a cluster was `absent`, `losses`
(over tokens) and their `learned` tokens."""
_NAMES = (*SUMMED, "recorded", "losses", "learned", "absent")
_BLOCK = 4096
"""Steps whose bytes are read at once: they have an entry for each pair of clusters."""
_LAG = 10 * MOST
"""Steps that a cluster may be behind the first."""


@dataclass(frozen=True, kw_only=True)
class Progress:
    """Consecutive bins of steps."""

    steps: Steps
    """[n] the last step of each."""
    count: Floats
    """[n] steps in it."""
    time: Floats
    """[n] when the last of them was recorded, seconds since 1970."""
    elapsed_s: Floats
    """[n] seconds of the slowest cluster in each step."""
    sums: Floats
    """[n, C, names] of what `of` gives."""
    sent: Floats
    """[n, K] payload bytes between clusters."""
    there: Floats
    """[n, C] steps of the bin itself that a cluster recorded, wherever sums reach back to earlier ones."""

    def of(self, name: str) -> Floats:
        """[n, C] sum of a scalar over each bin; 0 where it was not measured."""
        found: Floats = self.sums[..., _NAMES.index(name)]
        return found

    def __len__(self) -> int:
        return len(self.steps)

    def __getitem__(self, part: slice) -> Progress:
        return Progress(**{name: values[part] for name, values in vars(self).items()})

    def __add__(self, later: Progress) -> Progress:
        return Progress(
            **{name: np.concatenate([values, vars(later)[name]]) for name, values in vars(self).items()}
        )

    def since(self, step: int) -> Progress:
        """Bins that end at `step` or later."""
        return self[int(np.searchsorted(self.steps, step)) :]

    def until(self, step: int) -> Progress:
        """Bins that end before `step`."""
        return self[: int(np.searchsorted(self.steps, step))]

    def trailing(self, bins: int) -> Progress:
        """Each bin summed up with those before it, so many in all: what comes from these sums is smooth."""
        if bins <= 1:
            return self
        sums = {
            name: _trailing(values, bins)
            for name, values in vars(self).items()
            if name not in ("steps", "time", "there")
        }
        return Progress(steps=self.steps, time=self.time, there=self.there, **sums)

    def joined(self, width: int) -> Progress:
        """The same progress in wider bins: steps 1 to `width`, and so on."""
        if not len(self):
            return self
        first, last = bins(self.steps, width)
        sums = {
            name: np.add.reduceat(values, first, axis=0)
            for name, values in vars(self).items()
            if name not in ("steps", "time")
        }
        return Progress(steps=self.steps[last], time=self.time[last], **sums)


def _trailing(values: Floats, bins: int) -> Floats:
    total = np.cumsum(values, axis=0)
    total[bins:] -= total[:-bins].copy()
    return total


_NOTHING = Progress(
    steps=np.zeros(0, dtype=np.int64),
    count=np.zeros(0),
    time=np.zeros(0),
    elapsed_s=np.zeros(0),
    sums=np.zeros((0, 0, len(_NAMES))),
    sent=np.zeros((0, 0)),
    there=np.zeros((0, 0)),
)


def read(log: RunLog, since: int = 0) -> Progress:
    """Each step from `since` on in a bin of its own."""
    frame = log.steps
    frame = frame[frame["step"] >= since]
    steps, place = np.unique(frame["step"].to_numpy(dtype=np.int64), return_inverse=True)
    measured = {
        name: frame[name].to_numpy(dtype=np.float64) if name in frame else np.zeros(len(frame))
        for name in (*SUMMED, "loss", "time")
    }
    known = np.isfinite(measured["loss"])
    measured |= {
        "recorded": np.ones(len(frame)),
        "losses": measured["loss"] * measured["tokens"],
        "learned": known * measured["tokens"],
        "absent": np.zeros(len(frame)),
    }
    sums = np.zeros((len(steps), len(log.clusters), len(_NAMES)))
    sums[place, frame["cluster"].cat.codes.to_numpy()] = np.nan_to_num(
        np.stack([measured[name] for name in _NAMES], axis=1)
    )
    absent = log.absent[log.absent["step"] >= since]
    missed = np.searchsorted(steps, absent["step"]), absent["cluster"].cat.codes.to_numpy()
    sums[(*missed, _NAMES.index("absent"))] = 1.0
    time = np.zeros(len(steps))
    np.maximum.at(time, place, measured["time"])
    blocks = [steps[start : start + _BLOCK] for start in range(0, len(steps), _BLOCK)]
    sent = [log.wan_bytes(block)[..., 0].sum(axis=(1, 2)).astype(np.float64) for block in blocks]
    return Progress(
        steps=steps,
        count=np.ones(len(steps)),
        time=time,
        elapsed_s=sums[..., _NAMES.index("step_s")].max(axis=1, initial=0.0),
        sums=sums,
        sent=np.concatenate([np.zeros((0, len(log.channels))), *sent]),
        there=sums[..., _NAMES.index("recorded")].copy(),
    )


def evaluated(evaluations: pd.DataFrame) -> tuple[Floats, Floats]:
    """Steps with an evaluation as `RunLog.evaluations` has them, and its loss over all clusters, nats per token."""
    known = evaluations[evaluations["loss"].notna()]
    steps, place = np.unique(known["step"].to_numpy(dtype=np.float64), return_inverse=True)
    loss, tokens = (known[name].to_numpy(dtype=np.float64) for name in ("loss", "tokens"))
    return steps, np.bincount(place, loss * tokens, len(steps)) / np.bincount(place, tokens, len(steps))


def ratio(over: Floats, under: Floats) -> Floats:
    """One over the other; NaN where there is nothing to divide by."""
    return np.divide(over, under, out=np.full(np.shape(over), np.nan), where=under > 0)


def has_begun(path: str | Path | Sequence[str | Path]) -> bool:
    """Whether there is a run to read, or something wrong in its place; False if there is nothing yet.

    Its directory and its recipe may be there before its log.
    """
    paths = [Path(one).expanduser() for one in ([path] if isinstance(path, str | Path) else path)]
    logs = [where + name for where in ("", "*/") for name in (SCHEMA_FILE, METRICS_FILE)]
    return any(one.is_file() or any(any(one.glob(log)) for log in logs) for one in paths)


class Followed:
    """A run that is read again and again, from before its first step.

    Args:
        path: as `viz.Run` takes it; it may not be there yet.
    """

    def __init__(self, path: str | Path | Sequence[str | Path]) -> None:
        self.path = path
        self.run: Run | None = None
        """None before there is one. What was read stays when it is taken away."""
        self.all = _NOTHING
        """The whole run in at most `frames.MOST` bins."""
        self.recent = _NOTHING
        """The last steps one by one, at least `frames.MOST`."""
        self.complete = 0
        """The last step that all who took part have recorded; later ones may lack some."""
        self.width = 1
        """Steps in a bin of `all`."""
        self._seen: object = None
        """What the log looked like when the run was read; None to read it anew."""

    def look(self) -> bool:
        """Read what is new; True when there was anything.

        Raises:
            RunLogError: there is no readable run; the next look tries again.
        """
        seen, self._seen = self._seen, None  # stays so if anything goes wrong
        if self.run is not None and seen is not None:
            news = self.run.log.refresh()
            if not news or (self.complete and seen == _lives(self.run.log)):
                if news:
                    self._go_on(self.run.log)
                self._seen = seen
                return news
        # The first look, or what lies beside the log may have been written since, for it was the first step, another
        # life, or another cluster.
        run = Run(self.path)
        run.log.refresh()
        self._begin(run.log)
        self.run, self._seen = run, _lives(run.log)
        return True

    def _begin(self, log: RunLog) -> None:
        self.recent, self.width, self.complete = read(log), 1, 0
        self.all = self.recent
        self._shorten(log)

    def _go_on(self, log: RunLog) -> None:
        since = self.complete + 1
        self.recent = self.recent.until(since) + read(log, since)
        bin_start = (since - 1) // self.width * self.width + 1
        self.all = self.all.until(bin_start) + self.recent.since(bin_start).joined(self.width)
        self._shorten(log)

    def _shorten(self, log: RunLog) -> None:
        """Wider bins when there are too many, and nothing kept that only the past needed."""
        while len(self.all) > MOST:
            self.width *= 2
            self.all = self.all.joined(self.width)
        if len(self.recent):
            self.complete = _complete(log, self.recent)
            log.forget(self.complete + 1)
            newest = int(self.recent.steps[-1])
            self.recent = self.recent.since(min(newest - MOST, self.complete - 2 * self.width) + 1)


def _complete(log: RunLog, recent: Progress) -> int:
    known = recent.of("recorded") + recent.of("absent") > 0
    lasts = [int(recent.steps[known[:, log.clusters.index(name)]].max(initial=0)) for name in log.present]
    # One that is further behind can only come back in another life, for which everything is read anew.
    return max(min(lasts), int(recent.steps[-1]) - _LAG)


def _lives(log: RunLog) -> object:
    """A value that changes when steps that were read may be gone, or earlier ones have come."""
    return log.lives, log.present
