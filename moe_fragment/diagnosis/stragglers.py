"""Detection of slow steps and of the disk, link or cluster that caused them.

All clusters wait for the slowest, so step time does not identify a straggler. The detectors use timings that are
independent of peers: data loading, compute, checkpointing, and the time from a message's first byte to its last.

The baseline is the 25th percentile of comparable steps; steps with and without a sync are treated separately. A link or
device that is slow for the entire run is not an anomaly; `moe-fragment profile` measures that.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np
import pandas as pd

from moe_fragment.diagnosis.anomalies import Anomaly
from moe_fragment.diagnosis.causes import Suspect
from moe_fragment.diagnosis.evidence import Evidence, as_float, step_ranges, true_steps
from moe_fragment.observe.layout import COMPILING, TRACED
from moe_fragment.observe.slowed_steps import slowed_steps
from moe_fragment.units import format_duration, format_rate

_SLOW_RATIO, _SLOW_S = 1.5, 0.1
"""A step is slow if it exceeds the baseline by both this factor and this many seconds."""
_MIN_FRACTION, _MIN_LOST_S = 0.05, 1.5
"""Minimum fraction of the run time, and minimum seconds, that a slowdown must cost to be reported."""
_STALL_RATIO, _STALL_S = 10.0, 5.0
"""A single step is reported as a stall if it is delayed by both this multiple of the baseline and this many seconds."""
_UNEXPLAINED_FACTOR = 6.0
"""A slowdown with no known cause must be this many times larger to be reported, since every machine has jitter."""
_COLD_STEPS = 2
"""Steps ignored after each start, resume or rejoin, while caches warm up."""


class StepTimes:
    """Step timings as step-by-cluster tables.

    `duration` is the measured time, `baseline` the normal time and `excess` their difference, all in seconds. The
    `slow` mask flags slow steps.
    """

    def __init__(self, evidence: Evidence) -> None:
        self.evidence = evidence
        self.received_SCC = np.zeros((len(evidence.steps), *[len(evidence.log.clusters)] * 2))
        kinds = np.zeros(self.received_SCC.shape[:2], dtype=np.int64)
        for start in range(0, len(evidence.steps), 4096):
            part = slice(start, start + 4096)
            received_SCCK = evidence.log.wan_bytes(part)[..., 1]
            self.received_SCC[part] = received_SCCK.sum(axis=3)
            kinds[part] = received_SCCK.any(axis=2) @ 2 ** np.arange(received_SCCK.shape[3])
        absences = evidence.log.absent.groupby("step").size().reindex(evidence.steps, fill_value=0)
        table = pd.DataFrame(kinds, evidence.steps, list(evidence.log.clusters))[list(evidence.clusters)]
        syncs = evidence.table("trunk_distance").notna()
        self._kinds = (2 * table + syncs).add(1024 * absences, axis=0)
        self.duration = evidence.table("step_s").copy()
        for start in (0, *(event.step for event in evidence.events("resumed", "joined"))):
            self.duration.loc[start + 1 : start + _COLD_STEPS] = np.nan
        for event in evidence.events(COMPILING, TRACED):
            steps = slowed_steps(event.kind, event.step, event.fields)
            self.duration.loc[steps.start : steps.stop - 1] = np.nan
        if evidence.has("trunk_behind"):  # asynchronous clusters wait for each other in the last step
            self.duration.loc[evidence.last] = np.nan
        self.baseline = self.baseline_of(self.duration)
        self.excess = self.duration - self.baseline
        self.slow = (self.duration > _SLOW_RATIO * self.baseline) & (self.excess > _SLOW_S)
        self.total_s = float(self.duration.sum().max())

    def baseline_of(self, seconds: pd.DataFrame) -> pd.DataFrame:
        """Return the normal value of a timing for each step and cluster.

        The normal value is the 25th percentile of `seconds` over steps with similar communication. For example, steps
        with a sync are compared only with other steps with a sync.
        """
        counted = seconds.where(self.duration.notna())
        return counted.apply(
            lambda column: column.groupby(self._kinds[column.name]).transform("quantile", 0.25)
        )

    def is_significant(self, lost: pd.Series, factor: float = 1.0) -> bool:
        """Return whether a slowdown is large enough to report.

        `lost` holds the extra seconds that each slow step took. One threshold applies to a single step's delay, and
        another to the total delay. Reaching either threshold is enough. `factor` scales both thresholds.
        """
        stall = (lost >= _STALL_S * factor) & (lost >= _STALL_RATIO * self.baseline.max(axis=1)[lost.index])
        return bool(stall.any() or lost.sum() >= factor * max(_MIN_LOST_S, _MIN_FRACTION * self.total_s))

    def anomaly(self, lost: pd.Series, clusters: Sequence[str]) -> Anomaly:
        """Build a report entry that compares the duration of slow steps with the normal step time.

        The index of `lost` gives the slow steps, and `clusters` names the affected clusters.
        """
        steps = lost.index
        duration, baseline = (
            frame.loc[steps, list(clusters)].max(axis=1).median() for frame in (self.duration, self.baseline)
        )
        count = "the step" if len(steps) == 1 else f"{len(steps)} steps each"
        text = f"{count} took {format_duration(duration)} (baseline {format_duration(baseline)})"
        return Anomaly("slow", int(steps[0]), int(steps[-1]), tuple(clusters), text)


def find_stragglers(evidence: Evidence) -> tuple[list[Suspect], list[Anomaly]]:
    """Find the slow steps of a run and their likely causes.

    Returns two lists: the suspected causes, such as a slow disk or link, and the slowdowns for which no cause was
    found.
    """
    if not evidence.has("step_s"):
        return [], []
    timing = StepTimes(evidence)
    suspects = [suspect for find in (_reading, _saving, _links, _computing) for suspect in find(timing)]
    lost = timing.excess.where(timing.slow).max(axis=1)
    syncs = true_steps(evidence.table("trunk_distance").notna().any(axis=1))
    for suspect in suspects:  # with local steps, peers wait for a straggler at the next outer step
        until = next((step for step in syncs if step > suspect.last_step), suspect.last_step + 1)
        lost.loc[suspect.first_step : until] = np.nan
    lost = lost.dropna()
    series = [lost.loc[first:last] for first, last in step_ranges(lost.index)]
    return suspects, [
        timing.anomaly(part, evidence.clusters)
        for part in series
        if timing.is_significant(part, _UNEXPLAINED_FACTOR)
    ]


def _reading(timing: StepTimes) -> Iterator[Suspect]:
    """Detect slow data loading. No baseline is needed, because loading from a healthy disk takes negligible time."""
    for cluster, column in timing.evidence.table("read_s").items():
        duration = timing.duration[cluster]
        lost = column[(column > _SLOW_S) & (column > duration / 4)]
        if timing.is_significant(lost):
            detail = f"data loading took {format_duration(lost.median())} per step"
            text = f"{len(lost)} steps waited for data, for {(lost / duration).median():.0%} of their time"
            slow = Anomaly("slow", int(lost.index[0]), int(lost.index[-1]), (str(cluster),), text)
            yield _suspect("slow_disk", f"cluster {cluster}", slow, lost, detail)


def _saving(timing: StepTimes) -> Iterator[Suspect]:
    saves = pd.DataFrame(np.nan, timing.evidence.steps, list(timing.evidence.clusters))
    for event in timing.evidence.events("checkpoint"):
        if event.step in saves.index:
            saves.loc[event.step, event.cluster] = as_float(event.fields.get("took_s"))
    for cluster, column in saves.items():
        baseline = np.fmin(column.quantile(0.25), saves.drop(columns=cluster).median().dropna().median())
        lost = (column - baseline)[(column > 5 * baseline) & (column > _MIN_LOST_S / 2)]
        if (len(lost) > 1 or lost.sum() > _STALL_S) and timing.is_significant(lost):
            text = f"{len(lost)} of {column.count()} checkpoints stalled training"
            detail = f"saves took {format_duration(column[lost.index].median())} (baseline {format_duration(baseline)})"
            slow = Anomaly("slow", int(lost.index[0]), int(lost.index[-1]), (str(cluster),), text)
            yield _suspect("slow_disk", f"cluster {cluster}", slow, lost, detail)


def _links(timing: StepTimes) -> Iterator[Suspect]:
    """Detect links between clusters that were temporarily slower than usual.

    Host load barely affects transfer times, so they are less noisy than step times. A delay on a link is therefore
    reported even if it is too small to mark the whole step as slow.
    """
    threshold = np.maximum(timing.baseline / 10, _SLOW_S / 2)
    names = timing.evidence.log.clusters
    links: dict[tuple[str, ...], list[tuple[str, pd.Series, str]]] = {}
    for index, source in enumerate(names if (timing.excess > threshold).any(axis=None) else ()):
        seconds = timing.evidence.table(f"link_{index}_s")
        baseline = timing.baseline_of(seconds)
        excess = seconds - baseline
        delayed = (
            (seconds > 2 * baseline)
            & (np.minimum(excess, timing.excess) > threshold)
            & (excess > timing.excess / 3)
        )
        for target in delayed.columns[delayed.any()]:
            lost = np.minimum(excess[target], timing.excess[target])[delayed[target]]
            if timing.is_significant(lost, 0.5):
                size = pd.Series(timing.received_SCC[:, names.index(target), index], timing.evidence.steps)
                rate, normal_rate = (
                    float(size[lost.index].sum() / max(frame[target][lost.index].sum(), 1e-6))
                    for frame in (seconds, baseline)
                )
                detail = f"link {source} to {target} ran at {format_rate(rate)} (baseline {format_rate(normal_rate)})"
                links.setdefault(tuple(sorted({source, target}, key=names.index)), []).append(
                    (target, lost, detail)
                )
    for pair, directions in links.items():
        targets, losses, details = zip(*directions, strict=True)
        lost = pd.concat(losses, axis=1).max(axis=1).sort_index()
        place = f"between {pair[0]} and {pair[-1]}"
        yield _suspect("slow_link", place, timing.anomaly(lost, targets), lost, *details, clusters=pair)


def _computing(timing: StepTimes) -> Iterator[Suspect]:
    """Detect a cluster that stalls, or computes slowly for several steps, while its peers run normally."""
    evidence = timing.evidence
    # Some waiting during an outer step is recorded as compute time.
    before_sync = timing.duration - evidence.table("sync_s").fillna(0.0)
    seconds = np.minimum(evidence.table("compute_s"), before_sync) - evidence.table("read_s").fillna(0.0)
    tokens = evidence.table("tokens").where(lambda table: table > 0)
    baseline = timing.baseline_of(seconds / tokens) * tokens
    excess, factor = seconds - baseline, seconds / baseline
    for cluster in evidence.clusters:
        others = factor.drop(columns=cluster).median(axis=1).fillna(1.0).clip(lower=1.0)
        delayed = (
            (factor[cluster] > 2 * others)
            & (excess[cluster] > _SLOW_S)
            & (excess[cluster] > timing.excess[cluster] / 2)
        )
        sustained = delayed.rolling(7, center=True, min_periods=1).sum() >= 4
        lost = excess[cluster][delayed & (sustained | (excess[cluster] >= _STALL_S))]
        if timing.is_significant(lost):
            steps = lost.index
            detail = f"compute time per token was {factor[cluster][steps].median():.1f} times the baseline"
            detail += f", against {others[steps].median():.1f} on its peers" * (len(evidence.clusters) > 1)
            yield _suspect("slow_host", f"cluster {cluster}", timing.anomaly(lost, [cluster]), lost, detail)


def _suspect(
    cause: str, place: str, slow: Anomaly, lost: pd.Series, *detail: str, clusters: tuple[str, ...] = ()
) -> Suspect:
    return Suspect(
        cause=cause,
        first_step=slow.first_step,
        last_step=slow.last_step,
        place=place,
        clusters=clusters or slow.clusters,
        evidence=detail,
        anomalies=(slow,),
        lost_s=float(lost.sum()),
    )
