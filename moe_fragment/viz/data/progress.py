"""Reads the training metrics of a finished or ongoing run for plotting.

To bound memory use, metrics are summed over bins of consecutive steps. `RunTracker` keeps a few thousand bins and
doubles their width as the run grows. It also keeps per-step metrics for the most recent steps. Each refresh reads only
the new part of the log.

Array shapes use n for bins, C for clusters and K for traffic types, such as token dispatch or trunk sync.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pandas as pd

from moe_fragment.observe import RunLog
from moe_fragment.observe.absences import Absence, find_absences
from moe_fragment.observe.layout import METRICS_FILE, SCHEMA_FILE
from moe_fragment.observe.step_time import Phase
from moe_fragment.remote_storage.address import remote_address
from moe_fragment.remote_storage.run_log import has_remote_log
from moe_fragment.viz.charts import Floats
from moe_fragment.viz.data.outages import update_absences
from moe_fragment.viz.data.traffic import MAX_POINTS, Steps, bins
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
    "input_tokens",
    *(phase.value for phase in Phase),
)
"""Logged metrics that are summed over each bin of steps."""
# Derived sums: steps `recorded` and `absent`, token-weighted `losses`, and tokens with a finite loss (`learned`).
# `unsplit_s` is the compute time of steps that were logged without phases.
_NAMES = (*SUMMED, "recorded", "losses", "learned", "absent", "unsplit_s")
_BLOCK = 4096
"""Steps of WAN traffic read at a time. This bounds memory, since each step has an entry per cluster pair."""
_MAX_LAG = 10 * MAX_POINTS
"""Maximum number of steps by which one cluster's log may trail the others before `RunTracker` stops waiting for it."""


@dataclass(frozen=True, kw_only=True)
class Progress:
    """Training metrics summed within bins of consecutive steps. In array shapes, n is the number of bins."""

    steps: Steps
    """[n] the last step of each bin."""
    count: Floats
    """[n] the number of steps in each bin."""
    time: Floats
    """[n] Unix time at which each bin's last step was recorded."""
    elapsed_s: Floats
    """[bins] duration of each bin of steps in seconds, summed from the step times of the slowest cluster."""
    sums: Floats
    """[bins, clusters, metrics] each metric summed over the steps of a bin. Select one with `metric`."""
    sent: Floats
    """[bins, channels] payload bytes sent between clusters. A channel is a traffic type, such as token dispatch."""
    presence: Floats
    """[bins, clusters] number of steps that each cluster logged in each bin. Unlike `sums`, this is never smoothed."""

    def metric(self, name: str) -> Floats:
        """Return the metric `name` as a [bins, clusters] array.

        A bin is a group of consecutive steps, over which the metric is summed. Missing measurements count as 0.
        """
        return self.sums[..., _NAMES.index(name)]

    def __len__(self) -> int:
        return len(self.steps)

    def __getitem__(self, part: slice) -> Progress:
        return Progress(**{name: values[part] for name, values in vars(self).items()})

    def __add__(self, later: Progress) -> Progress:
        return Progress(
            **{name: np.concatenate([values, vars(later)[name]]) for name, values in vars(self).items()}
        )

    def since(self, step: int) -> Progress:
        """Return the metrics of the bins (groups of consecutive steps) that end at or after `step`."""
        return self[int(np.searchsorted(self.steps, step)) :]

    def until(self, step: int) -> Progress:
        """Return the metrics of the bins (groups of consecutive steps) that end before `step`."""
        return self[: int(np.searchsorted(self.steps, step))]

    def trailing(self, bins: int) -> Progress:
        """Return the metrics smoothed with a rolling sum.

        Metrics are stored in bins of consecutive steps. `bins` is the number of bins in the rolling window.
        """
        if bins <= 1:
            return self
        sums = {
            name: _trailing(values, bins)
            for name, values in vars(self).items()
            if name not in ("steps", "time", "presence")
        }
        return Progress(steps=self.steps, time=self.time, presence=self.presence, **sums)

    def rebin(self, width: int) -> Progress:
        """Return the metrics summed over groups of `width` consecutive steps.

        The first group covers steps 1 to `width`.
        """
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


_EMPTY = Progress(
    steps=np.zeros(0, dtype=np.int64),
    count=np.zeros(0),
    time=np.zeros(0),
    elapsed_s=np.zeros(0),
    sums=np.zeros((0, 0, len(_NAMES))),
    sent=np.zeros((0, 0)),
    presence=np.zeros((0, 0)),
)


def read_progress(log: RunLog, since: int = 0) -> Progress:
    """Read the per-step training metrics from step `since` onward."""
    frame = log.steps
    frame = frame[frame["step"] >= since]
    steps, index = np.unique(frame["step"].to_numpy(dtype=np.int64), return_inverse=True)
    measured = {
        name: frame[name].to_numpy(dtype=np.float64) if name in frame else np.zeros(len(frame))
        for name in (*SUMMED, "loss", "time")
    }
    known = np.isfinite(measured["loss"])
    has_phases = np.any([measured[phase] > 0 for phase in Phase], axis=0)
    measured |= {
        "unsplit_s": np.where(has_phases, 0.0, measured["compute_s"]),
        # Older logs count only tokens with a loss.
        "input_tokens": np.where(measured["input_tokens"] > 0, measured["input_tokens"], measured["tokens"]),
        "recorded": np.ones(len(frame)),
        "losses": measured["loss"] * measured["tokens"],
        "learned": known * measured["tokens"],
        "absent": np.zeros(len(frame)),
    }
    sums = np.zeros((len(steps), len(log.clusters), len(_NAMES)))
    sums[index, frame["cluster"].cat.codes.to_numpy()] = np.nan_to_num(
        np.stack([measured[name] for name in _NAMES], axis=1)
    )
    absent = log.absent[log.absent["step"] >= since]
    missed = np.searchsorted(steps, absent["step"]), absent["cluster"].cat.codes.to_numpy()
    sums[(*missed, _NAMES.index("absent"))] = 1.0
    time = np.zeros(len(steps))
    np.maximum.at(time, index, measured["time"])
    blocks = [steps[start : start + _BLOCK] for start in range(0, len(steps), _BLOCK)]
    sent = [log.wan_bytes(block)[..., 0].sum(axis=(1, 2)).astype(np.float64) for block in blocks]
    return Progress(
        steps=steps,
        count=np.ones(len(steps)),
        time=time,
        elapsed_s=sums[..., _NAMES.index("step_s")].max(axis=1, initial=0.0),
        sums=sums,
        sent=np.concatenate([np.zeros((0, len(log.channels))), *sent]),
        presence=sums[..., _NAMES.index("recorded")].copy(),
    )


def evaluation_curve(evaluations: pd.DataFrame) -> tuple[Floats, Floats]:
    """Return the evaluation loss curve as (steps, losses).

    `evaluations` is the table `RunLog.evaluations`. Each loss is the mean over clusters, weighted by token count.
    """
    known = evaluations[evaluations["loss"].notna()]
    steps, index = np.unique(known["step"].to_numpy(dtype=np.float64), return_inverse=True)
    loss, tokens = (known[name].to_numpy(dtype=np.float64) for name in ("loss", "tokens"))
    return steps, np.bincount(index, loss * tokens, len(steps)) / np.bincount(index, tokens, len(steps))


def ratio(numerator: Floats, denominator: Floats) -> Floats:
    """Divide elementwise, giving NaN where the denominator is not positive."""
    return np.divide(numerator, denominator, out=np.full(np.shape(numerator), np.nan), where=denominator > 0)


def has_log(path: str | Path | Sequence[str | Path]) -> bool:
    """Return whether a run has started writing log files in the directory `path`.

    If `path` is mistakenly a file, return True as well. The caller then fails to open the run and reports the mistake,
    instead of waiting forever for a log.
    """
    paths = [Path(item).expanduser() for item in ([path] if isinstance(path, str | Path) else path)]
    if address := next(filter(None, map(remote_address, paths)), None):
        return has_remote_log(address)
    logs = [where + name for where in ("", "*/") for name in (SCHEMA_FILE, METRICS_FILE)]
    return any(item.is_file() or any(any(item.glob(log)) for log in logs) for item in paths)


class RunTracker:
    """Reads a run's metrics incrementally and sums them over bins of steps. The run does not have to exist yet."""

    def __init__(self, path: str | Path | Sequence[str | Path]) -> None:
        self.path = path
        self.run: Run | None = None
        """The opened run, or None before its log appears. Loaded data is kept if the directory is deleted."""
        self.all = _EMPTY
        """Metrics of the whole run, summed into at most `MAX_POINTS` bins of steps."""
        self.recent = _EMPTY
        """Per-step metrics of at least the last `MAX_POINTS` steps."""
        self.complete = 0
        """The last step that all participating clusters have recorded."""
        self.width = 1
        """Number of steps per bin in `self.all`."""
        self.absences: list[Absence] = []
        """The cluster outages of the whole run."""
        self._state: object = None
        """The run's attempts (process starts) and clusters when the log was last read in full. None forces a reload."""

    def refresh(self) -> bool:
        """Read new log data and return whether there was any.

        Raises:
            RunLogError: if the run is unreadable. The next call tries again.
        """
        state, self._state = self._state, None  # stays None after an exception
        if self.run is not None and state is not None:
            changed = self.run.log.refresh()
            if not changed or (self.complete and state == _log_state(self.run.log)):
                if changed:
                    self._append_new(self.run.log)
                self._state = state
                return changed
        # Reload everything, because the metadata files may have changed with a first step, resume or new cluster.
        run = Run(self.path)
        run.log.refresh()
        self._load_all(run.log)
        self.run, self._state = run, _log_state(run.log)
        return True

    def _load_all(self, log: RunLog) -> None:
        self.recent, self.width, self.complete = read_progress(log), 1, 0
        self.all = self.recent
        self.absences = find_absences(log)
        self._compact(log)

    def _append_new(self, log: RunLog) -> None:
        self.absences = update_absences(self.absences, log)
        since = self.complete + 1
        self.recent = self.recent.until(since) + read_progress(log, since)
        bin_start = (since - 1) // self.width * self.width + 1
        self.all = self.all.until(bin_start) + self.recent.since(bin_start).rebin(self.width)
        self._compact(log)

    def _compact(self, log: RunLog) -> None:
        """Reduce the resolution of the stored metrics to bound memory use.

        Consecutive steps are summed until at most `MAX_POINTS` data points remain. Old per-step data is freed.
        """
        while len(self.all) > MAX_POINTS:
            self.width *= 2
            self.all = self.all.rebin(self.width)
        if len(self.recent):
            self.complete = _complete(log, self.recent)
            log.forget(self.complete + 1)
            newest = int(self.recent.steps[-1])
            self.recent = self.recent.since(min(newest - MAX_POINTS, self.complete - 2 * self.width) + 1)


def _complete(log: RunLog, recent: Progress) -> int:
    known = recent.metric("recorded") + recent.metric("absent") > 0
    lasts = [int(recent.steps[known[:, log.clusters.index(name)]].max(initial=0)) for name in log.present]
    # A cluster that lags further can only return in a new attempt, which triggers a full reload.
    return max(min(lasts), int(recent.steps[-1]) - _MAX_LAG)


def _log_state(log: RunLog) -> object:
    """Return a fingerprint of the run's restarts and of the clusters that have a log.

    If the fingerprint changes, previously read steps may be outdated, so the whole log must be read again.
    """
    return log.attempts, log.present
