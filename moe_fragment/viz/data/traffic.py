"""Numbers of a run, put together for figures: plain numpy, from a run log, over windows and bins of steps.

Axes: n steps or bins, C clusters (source, target), L MoE layers, E experts. Everything that grows with the length of
a run is binned to at most `MOST` points, so that what a browser gets does not.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
import pandas as pd

from moe_fragment.observe import RunLog
from moe_fragment.viz.charts import Floats

MOST = 2000
"""Points of a curve."""
_BLOCK = 4096
"""Steps whose bytes are read at once: they have an entry for each pair of clusters and channel."""
Steps = npt.NDArray[np.int64]


def window(log: RunLog, step: int, width: int) -> Steps:
    """The last `width` recorded steps up to `step`; empty before the first."""
    steps = log.step_numbers
    end = int(np.searchsorted(steps, step, side="right"))
    return steps[max(0, end - width) : end]


def traffic(log: RunLog, steps: Steps, layer: int | None) -> Floats:
    """[C source, C target] visits per step of tokens from one cluster to experts of another, over `steps`.

    In each layer a token visits a cluster once, however many experts it needs there. From and to a cluster that took no
    part in any of the steps it is NaN.

    Args:
        layer: one MoE layer; None for the sum of all.
    """
    count = len(log.clusters)
    if not len(steps):
        return np.full((count, count), np.nan)
    tokens = log.traffic(layer, steps)
    found = tokens.reshape(len(steps), -1, count, count).sum(axis=(0, 1)) / len(steps)
    absent = log.absent["cluster"][log.absent["step"].isin(steps)]
    missing = np.bincount(absent.cat.codes, minlength=count) == len(steps)
    found[missing[:, None] | missing] = np.nan
    return found


def loads(log: RunLog, steps: Steps) -> Floats:
    """[L, E] tokens per step routed to each expert by all clusters, relative to a perfectly even load."""
    if not len(steps):
        return np.full((log.layers, log.experts), np.nan)
    tokens = log.load(steps=steps).sum(axis=(0, 1)).astype(np.float64)
    mean = tokens.mean(axis=1, keepdims=True)
    return np.divide(tokens, mean, out=np.full_like(tokens, np.nan), where=mean > 0)


def flows(log: RunLog, steps: Steps, layer: int | None) -> Floats:
    """[C, E] tokens per step that each cluster routes to each expert of a layer; [C, L, E] for None, all layers."""
    if not len(steps):
        layers = (log.layers,) if layer is None else ()
        return np.zeros((len(log.clusters), *layers, log.experts))
    return log.load(layer, steps).sum(axis=0) / len(steps)


def elapsed(log: RunLog, steps: Steps | None = None) -> pd.Series:
    """Seconds of each step, or of those of a `window`: its slowest cluster's; NaN where they were not measured."""
    index = log.step_numbers if steps is None else steps
    if not len(index) or "step_s" not in log.steps:
        return pd.Series(np.nan, index=index)
    return _rows(log, index).groupby("step")["step_s"].max().reindex(index)


def sent(log: RunLog, steps: Steps) -> Floats:
    """[C source, C target] payload bytes per step over each link."""
    count = len(log.clusters)
    if not len(steps):
        return np.full((count, count), np.nan)
    return log.wan_bytes(steps)[..., 0].sum(axis=(0, 3)) / len(steps)


def use(sent_CC: Floats, step_s: float, capacity_CC: Floats) -> Floats:
    """[C, C] part of each link's capacity in use: bytes per step over seconds per step and bytes per second."""
    with np.errstate(invalid="ignore", divide="ignore"):
        return sent_CC / step_s / capacity_CC


@dataclass(frozen=True)
class History:
    """A whole run over time."""

    steps: Floats
    """[n] last step of each bin."""
    remote: Floats
    """[n] part of the (token, expert) pairs computed in another cluster than their token's."""
    bytes: Floats
    """[n, C, C] payload bytes per step over each link."""
    missing: npt.NDArray[np.bool_]
    """[n, C] whether a cluster took no part in any of the bin's steps."""
    whole: float = math.nan
    """Remote part of all pairs of the run."""


def history(log: RunLog, most: int = MOST) -> History:
    """Remote fraction and bytes of each link over time, in at most so many points."""
    return Crossed(log, most).history


def bins(steps: Steps, width: int) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.int64]]:
    """Places of the first and of the last of `steps` in each bin of so many steps: 1 to `width`, and so on."""
    first = np.flatnonzero(np.diff((steps - 1) // width, prepend=-1))
    return first, np.append(first[1:], len(steps)) - 1


class Crossed:
    """What crossed between clusters since a run began, summed over bins, which double whenever they are too many.

    Args:
        log: the run, all of what it has so far.
        most: bins at most.
    """

    def __init__(self, log: RunLog, most: int = MOST) -> None:
        self._most, self._width = most, 1
        self.since = 0
        """The next `read` needs the log behind this step."""
        self._last = np.zeros(0, dtype=np.int64)
        self._clusters = len(log.clusters)
        self._sums = np.zeros((0, 3 + self._clusters + self._clusters**2))
        """[n, 3 + C + C * C] steps; pairs computed elsewhere, and all; steps without a cluster; bytes of each link."""
        self.read(log)

    def read(self, log: RunLog) -> None:
        """Add what came since."""
        known = self._last <= self.since
        self._last, self._sums = self._last[known], self._sums[known]
        frame = log.steps.iloc[np.searchsorted(log.steps["step"], self.since, side="right") :]
        pairs = frame.reindex(columns=["step", "remote_pairs", "local_pairs"]).groupby("step").sum()
        away, home = pairs.to_numpy(dtype=np.float64).T
        steps = pairs.index.to_numpy(dtype=np.int64)
        missed = np.zeros((len(steps), self._clusters))
        absent = log.absent[log.absent["step"] > self.since]
        missed[np.searchsorted(steps, absent["step"]), absent["cluster"].cat.codes] = 1.0
        for start in range(0, len(steps), _BLOCK):
            part = slice(start, start + _BLOCK)
            sent = log.wan_bytes(steps[part])[..., 0].sum(axis=3).reshape(len(steps[part]), -1)
            self._add(
                steps[part],
                np.column_stack(
                    [np.ones(len(sent)), away[part], away[part] + home[part], missed[part], sent]
                ),
            )
        if len(steps):
            complete = max(log.whole, int(steps[-1]) - _BLOCK)  # others may be behind, or gone
            self.since = complete // self._width * self._width

    @property
    def history(self) -> History:
        """The run over time. A rest of less than half a bin joins the last, or curves would end in noise."""
        last, sums = self._last, self._sums
        if len(last) > 1 and sums[-1, 0] < self._width / 2:
            last, sums = np.delete(last, -2), np.vstack([sums[:-2], sums[-2:].sum(axis=0)])
        count, away, pairs = sums[:, :3].T
        missed, sent = np.split(sums[:, 3:], [self._clusters], axis=1)
        return History(
            steps=last.astype(np.float64),
            remote=np.divide(away, pairs, out=np.full(len(last), np.nan), where=pairs > 0),
            bytes=(sent / count[:, None]).reshape(-1, self._clusters, self._clusters),
            missing=missed == count[:, None],
            whole=float(away.sum() / pairs.sum()) if pairs.any() else math.nan,
        )

    def _add(self, last: Steps, sums: Floats) -> None:
        self._last, self._sums = np.concatenate([self._last, last]), np.concatenate([self._sums, sums])
        while True:
            first, last = bins(self._last, self._width)
            self._last = self._last[last]
            self._sums = np.add.reduceat(self._sums, first, axis=0)
            if len(self._last) <= self._most:
                return
            self._width *= 2


def tokens(log: RunLog, steps: Steps) -> Floats:
    """[C] loss-bearing tokens of each cluster per step, over a `window`."""
    if not len(steps):
        return np.zeros(len(log.clusters))
    rows = _rows(log, steps)
    found = np.bincount(rows["cluster"].cat.codes, np.nan_to_num(rows["tokens"]), len(log.clusters))
    return found / len(steps)


def _rows(log: RunLog, steps: Steps) -> pd.DataFrame:
    """Rows of `log.steps` for consecutive steps."""
    first, last = np.searchsorted(log.steps["step"], [steps[0], steps[-1] + 1])
    return log.steps.iloc[first:last]
