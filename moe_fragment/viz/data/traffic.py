"""Routing and link traffic from a run log, aggregated over windows and bins of steps.

Time series are binned to at most `MAX_POINTS` points, which bounds the data sent to the browser. Shapes: n steps or
bins, C clusters, L MoE layers, E experts.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
import pandas as pd

from moe_fragment.observe import RunLog
from moe_fragment.viz.charts import Floats

MAX_POINTS = 2000
"""Maximum number of points per curve."""
_BLOCK = 4096
"""Steps of WAN traffic read at a time. This bounds memory, since each step has an entry per link and channel."""
_LOAD_BLOCK = 64
"""Steps of expert load read at a time. One step of 61 layers, 256 experts and 8 clusters takes 0.5 MB."""
Steps = npt.NDArray[np.int64]


def window(log: RunLog, step: int, width: int) -> Steps:
    """Return the last `width` recorded steps up to and including `step`."""
    steps = log.step_numbers
    end = int(np.searchsorted(steps, step, side="right"))
    return steps[max(0, end - width) : end]


def traffic(log: RunLog, steps: Steps, layer: int | None) -> Floats:
    """Return the mean tokens dispatched per step, as a [source cluster, target cluster] matrix.

    If `layer` is None, all MoE layers are summed. A token counts once per layer and target cluster. The row and
    column of a cluster that was absent during all of `steps` are NaN.
    """
    count = len(log.clusters)
    if not len(steps):
        return np.full((count, count), np.nan)
    tokens = log.traffic(layer, steps)
    counts = tokens.reshape(len(steps), -1, count, count).sum(axis=(0, 1)) / len(steps)
    absent = log.absent["cluster"][log.absent["step"].isin(steps)]
    missing = np.bincount(absent.cat.codes, minlength=count) == len(steps)
    counts[missing[:, None] | missing] = np.nan
    return counts


def loads(log: RunLog, steps: Steps) -> Floats:
    """Return the relative load of each expert, with shape [layers, experts].

    Tokens are counted over all clusters and the given `steps`. Each count is divided by the mean of its layer, so 1
    means perfectly balanced.
    """
    if not len(steps):
        return np.full((log.layers, log.experts), np.nan)
    tokens = flows(log, steps, None).sum(axis=0)
    mean = tokens.mean(axis=1, keepdims=True)
    return np.divide(tokens, mean, out=np.full_like(tokens, np.nan), where=mean > 0)


def flows(log: RunLog, steps: Steps, layer: int | None) -> Floats:
    """Return the mean tokens per step that each cluster routes to each expert.

    The shape is [clusters, experts] for one MoE layer, or [clusters, layers, experts] if `layer` is None.
    """
    layers = (log.layers,) if layer is None else ()
    total = np.zeros((len(log.clusters), *layers, log.experts))
    for start in range(0, len(steps), _LOAD_BLOCK):
        total += log.load(layer, steps[start : start + _LOAD_BLOCK]).sum(axis=0)
    return total / max(len(steps), 1)


def elapsed(log: RunLog, steps: Steps | None = None) -> pd.Series:
    """Return the duration of each training step in seconds, taking the maximum over clusters.

    `steps` defaults to all logged steps. A step that was not timed gives NaN.
    """
    index = log.step_numbers if steps is None else steps
    if not len(index) or "step_s" not in log.steps:
        return pd.Series(np.nan, index=index)
    return _rows(log, index).groupby("step")["step_s"].max().reindex(index)


def sent(log: RunLog, steps: Steps) -> Floats:
    """Return the mean payload bytes sent per step, as a [source cluster, target cluster] matrix."""
    count = len(log.clusters)
    if not len(steps):
        return np.full((count, count), np.nan)
    return log.wan_bytes(steps)[..., 0].sum(axis=(0, 3)) / len(steps)


def utilisation(sent_CC: Floats, step_s: float, capacity_CC: Floats) -> Floats:
    """Return each link's utilisation, given its bytes per step and its capacity in bytes per second."""
    with np.errstate(invalid="ignore", divide="ignore"):
        return sent_CC / step_s / capacity_CC


@dataclass(frozen=True)
class History:
    """Binned time series of a run's cross-cluster traffic."""

    steps: Floats
    """[n] last step of each bin."""
    remote: Floats
    """[n] fraction of (token, expert) pairs computed on a remote cluster."""
    bytes: Floats
    """[bins, source cluster, target cluster] payload bytes per step."""
    missing: npt.NDArray[np.bool_]
    """[bins, clusters] whether the cluster was absent from every training step in the bin."""
    overall_remote: float = math.nan
    """Fraction of (token, expert) pairs computed on a remote cluster over the whole run."""


def history(log: RunLog, max_bins: int = MAX_POINTS) -> History:
    """Return link traffic and the fraction of remote (token, expert) pairs over time, in at most `max_bins` points."""
    return TrafficAccumulator(log, max_bins).history


def bins(steps: Steps, width: int) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.int64]]:
    """Group sorted step numbers into bins of `width` steps.

    The bins cover steps 1 to `width`, `width + 1` to `2 * width`, and so on. Returns two arrays of indices into
    `steps`: the first and the last element of each non-empty bin.
    """
    first = np.flatnonzero(np.diff((steps - 1) // width, prepend=-1))
    return first, np.append(first[1:], len(steps)) - 1


class TrafficAccumulator:
    """Accumulates a run's cross-cluster traffic as a time series of bounded length.

    Consecutive steps are summed into bins. When there would be more than `max_bins` bins, the bin width doubles.
    """

    def __init__(self, log: RunLog, max_bins: int = MAX_POINTS) -> None:
        self._max_bins, self._width = max_bins, 1
        self.since = 0
        """The next `read` needs only the log entries after this step."""
        self._last = np.zeros(0, dtype=np.int64)
        self._clusters = len(log.clusters)
        self._sums = np.zeros((0, 3 + self._clusters + self._clusters**2))
        """Running totals, one row per bin of steps. For C clusters the columns are: steps, remote (token, expert)
        pairs, all pairs, steps missed by each cluster (C columns), and bytes per link (C * C columns).
        """
        self.read(log)

    def read(self, log: RunLog) -> None:
        """Add the steps that were logged since the previous call."""
        known = self._last <= self.since
        self._last, self._sums = self._last[known], self._sums[known]
        frame = log.steps.iloc[np.searchsorted(log.steps["step"], self.since, side="right") :]
        pairs = frame.reindex(columns=["step", "remote_pairs", "local_pairs"]).groupby("step").sum()
        remote, local = pairs.to_numpy(dtype=np.float64).T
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
                    [np.ones(len(sent)), remote[part], remote[part] + local[part], missed[part], sent]
                ),
            )
        if len(steps):
            complete = max(log.last_complete_step, int(steps[-1]) - _BLOCK)  # a cluster may lag or be down
            self.since = complete // self._width * self._width

    @property
    def history(self) -> History:
        """The cross-cluster traffic over time, with one point per bin of consecutive steps.

        If the last bin is less than half full, it is merged into the previous bin to reduce noise.
        """
        last, sums = self._last, self._sums
        if len(last) > 1 and sums[-1, 0] < self._width / 2:
            last, sums = np.delete(last, -2), np.vstack([sums[:-2], sums[-2:].sum(axis=0)])
        count, remote, pairs = sums[:, :3].T
        missed, sent = np.split(sums[:, 3:], [self._clusters], axis=1)
        return History(
            steps=last.astype(np.float64),
            remote=np.divide(remote, pairs, out=np.full(len(last), np.nan), where=pairs > 0),
            bytes=(sent / count[:, None]).reshape(-1, self._clusters, self._clusters),
            missing=missed == count[:, None],
            overall_remote=float(remote.sum() / pairs.sum()) if pairs.any() else math.nan,
        )

    def _add(self, last: Steps, sums: Floats) -> None:
        self._last, self._sums = np.concatenate([self._last, last]), np.concatenate([self._sums, sums])
        while True:
            first, last = bins(self._last, self._width)
            self._last = self._last[last]
            self._sums = np.add.reduceat(self._sums, first, axis=0)
            if len(self._last) <= self._max_bins:
                return
            self._width *= 2


def tokens(log: RunLog, steps: Steps) -> Floats:
    """Return the mean number of tokens that each cluster trains on per step.

    The mean is taken over `steps`, which must be consecutive. Tokens that are masked out of the loss do not count.
    """
    if not len(steps):
        return np.zeros(len(log.clusters))
    rows = _rows(log, steps)
    counts = np.bincount(rows["cluster"].cat.codes, np.nan_to_num(rows["tokens"]), len(log.clusters))
    return counts / len(steps)


def _rows(log: RunLog, steps: Steps) -> pd.DataFrame:
    """Return the logged metrics of the given training steps, which must be consecutive."""
    first, last = np.searchsorted(log.steps["step"], [steps[0], steps[-1] + 1])
    return log.steps.iloc[first:last]
