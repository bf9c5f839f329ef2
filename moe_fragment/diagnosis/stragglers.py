"""Steps that took long, and who held them up.

Everybody waits for the slowest, so the time of a step says nothing about where it went. The parts do that nobody else
has a hand in: a cluster's reading, computing and saving, and the time from a message's first byte to its last.

Usual is the quick quarter of the steps that do the same: those with a merge are not held against those without. A link
or a processor that is slow from the first step to the last is no anomaly; `moe-fragment profile` measures it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np
import pandas as pd

from moe_fragment.diagnosis.anomalies import Anomaly
from moe_fragment.diagnosis.causes import Suspect
from moe_fragment.diagnosis.evidence import Evidence, episodes, number, where
from moe_fragment.units import format_duration, format_rate

_SLOW_TIMES, _SLOW_S = 1.5, 0.1
"""A step is slow that takes so many times the usual, and so much longer."""
_MATTERS, _MATTERS_S = 0.05, 1.5
"""Part of the run, and seconds, that a cause must take to be told."""
_STALL_TIMES, _STALL_S = 10.0, 5.0
"""The same for a single step."""
_UNEXPLAINED = 6.0
"""How many times as much it takes without a cause: any machine has its slow moments."""
_COLD_STEPS = 2
"""At the beginning of a life, in which caches fill."""


class Pace:
    """Seconds of a run's steps, by step and cluster: `took`, `usual`, and whether they were `slow`."""

    def __init__(self, evidence: Evidence) -> None:
        self.evidence = evidence
        self.received_SCC = np.zeros((len(evidence.steps), *[len(evidence.log.clusters)] * 2))
        kinds = np.zeros(self.received_SCC.shape[:2], dtype=np.int64)
        for start in range(0, len(evidence.steps), 4096):
            part = slice(start, start + 4096)
            received_SCCK = evidence.log.wan_bytes(part)[..., 1]
            self.received_SCC[part] = received_SCCK.sum(axis=3)
            kinds[part] = received_SCCK.any(axis=2) @ 2 ** np.arange(received_SCCK.shape[3])
        away = evidence.log.absent.groupby("step").size().reindex(evidence.steps, fill_value=0)
        table = pd.DataFrame(kinds, evidence.steps, list(evidence.log.clusters))[list(evidence.clusters)]
        merges = evidence.table("trunk_distance").notna()
        self._kinds = (2 * table + merges).add(1024 * away, axis=0)
        self.took = evidence.table("step_s").copy()
        for start in (0, *(event.step for event in evidence.events("resumed", "joined"))):
            self.took.loc[start + 1 : start + _COLD_STEPS] = np.nan
        if evidence.has("trunk_behind"):  # in their last step asynchronous clusters wait for the slowest
            self.took.loc[evidence.last] = np.nan
        self.usual = self.usual_of(self.took)
        self.over = self.took - self.usual
        self.slow = (self.took > _SLOW_TIMES * self.usual) & (self.over > _SLOW_S)
        self.whole_s = float(self.took.sum().max())

    def usual_of(self, seconds: pd.DataFrame) -> pd.DataFrame:
        """What they are in quick steps of the same kind."""
        counted = seconds.where(self.took.notna())
        return counted.apply(lambda own: own.groupby(self._kinds[own.name]).transform("quantile", 0.25))

    def matters(self, lost: pd.Series, times: float = 1.0) -> bool:
        """Whether seconds lost by step are worth telling."""
        stall = (lost >= _STALL_S * times) & (lost >= _STALL_TIMES * self.usual.max(axis=1)[lost.index])
        return bool(stall.any() or lost.sum() >= times * max(_MATTERS_S, _MATTERS * self.whole_s))

    def anomaly(self, lost: pd.Series, clusters: Sequence[str]) -> Anomaly:
        """The steps in which seconds were lost."""
        steps = lost.index
        took, usual = (
            each.loc[steps, list(clusters)].max(axis=1).median() for each in (self.took, self.usual)
        )
        count = "the step" if len(steps) == 1 else f"{len(steps)} steps"
        text = f"{count} took {format_duration(took)}, where {format_duration(usual)} is usual"
        return Anomaly("slow", int(steps[0]), int(steps[-1]), tuple(clusters), text)


def delays(evidence: Evidence) -> tuple[list[Suspect], list[Anomaly]]:
    """Who held steps up; and slow steps that none of them explains."""
    if not evidence.has("step_s"):
        return [], []
    pace = Pace(evidence)
    found = [suspect for find in (_reading, _saving, _links, _computing) for suspect in find(pace)]
    lost = pace.over.where(pace.slow).max(axis=1)
    merges = where(evidence.table("trunk_distance").notna().any(axis=1))
    for suspect in found:  # where clusters train apart, the others wait for it at the next merge
        until = next((step for step in merges if step > suspect.last_step), suspect.last_step + 1)
        lost.loc[suspect.first_step : until] = np.nan
    lost = lost.dropna()
    series = [lost.loc[first:last] for first, last in episodes(lost.index)]
    return found, [
        pace.anomaly(part, evidence.clusters) for part in series if pace.matters(part, _UNEXPLAINED)
    ]


def _reading(pace: Pace) -> Iterator[Suspect]:
    """Reading takes next to nothing from a disk that is well, so it needs nothing to be held against."""
    for cluster, own in pace.evidence.table("read_s").items():
        took = pace.took[cluster]
        lost = own[(own > _SLOW_S) & (own > took / 4)]
        if pace.matters(lost):
            said = f"it read its sequences for {format_duration(lost.median())} in each of them"
            text = f"{len(lost)} steps waited for data, for {(lost / took).median():.0%} of their time"
            slow = Anomaly("slow", int(lost.index[0]), int(lost.index[-1]), (str(cluster),), text)
            yield _suspect("slow_disk", f"cluster {cluster}", slow, lost, said)


def _saving(pace: Pace) -> Iterator[Suspect]:
    saves = pd.DataFrame(np.nan, pace.evidence.steps, list(pace.evidence.clusters))
    for event in pace.evidence.events("checkpoint"):
        if event.step in saves.index:
            saves.loc[event.step, event.cluster] = number(event.fields.get("took_s"))
    for cluster, own in saves.items():
        usual = np.fmin(own.quantile(0.25), saves.drop(columns=cluster).median().median())
        lost = (own - usual)[(own > 5 * usual) & (own > _MATTERS_S / 2)]
        if (len(lost) > 1 or lost.sum() > _STALL_S) and pace.matters(lost):
            text = f"{len(lost)} of its {own.count()} checkpoints held the run up"
            said = f"saving took {format_duration(own[lost.index].median())}, where {format_duration(usual)} is usual"
            slow = Anomaly("slow", int(lost.index[0]), int(lost.index[-1]), (str(cluster),), text)
            yield _suspect("slow_disk", f"cluster {cluster}", slow, lost, said)


def _links(pace: Pace) -> Iterator[Suspect]:
    """A busy machine hardly changes this evidence, so that less of it will do than makes a step slow."""
    least = np.maximum(pace.usual / 10, _SLOW_S / 2)
    names = pace.evidence.log.clusters
    ways: dict[tuple[str, ...], list[tuple[str, pd.Series, str]]] = {}
    for index, source in enumerate(names if (pace.over > least).any(axis=None) else ()):
        seconds = pace.evidence.table(f"link_{index}_s")
        usual = pace.usual_of(seconds)
        over = seconds - usual
        held = (seconds > 2 * usual) & (np.minimum(over, pace.over) > least) & (over > pace.over / 3)
        for target in held.columns[held.any()]:
            lost = np.minimum(over[target], pace.over[target])[held[target]]
            if pace.matters(lost, 0.5):
                size = pd.Series(pace.received_SCC[:, names.index(target), index], pace.evidence.steps)
                now, was = (
                    float(size[lost.index].sum() / max(each[target][lost.index].sum(), 1e-6))
                    for each in (seconds, usual)
                )
                said = (
                    f"messages from {source} came in to {target} at {format_rate(now)}, from their first byte to their "
                    f"last, where {format_rate(was)} is usual"
                )
                ways.setdefault(tuple(sorted({source, target}, key=names.index)), []).append(
                    (target, lost, said)
                )
    for pair, found in ways.items():
        targets, losses, sentences = zip(*found, strict=True)
        lost = pd.concat(losses, axis=1).max(axis=1).sort_index()
        place = f"between {pair[0]} and {pair[-1]}"
        yield _suspect("slow_link", place, pace.anomaly(lost, targets), lost, *sentences, clusters=pair)


def _computing(pace: Pace) -> Iterator[Suspect]:
    """One that is slower for some steps on end, or stands still, while the others are not."""
    evidence = pace.evidence
    before_sync = pace.took - evidence.table("sync_s").fillna(
        0.0
    )  # not every wait in a merge is booked as one
    seconds = np.minimum(evidence.table("compute_s"), before_sync) - evidence.table("read_s").fillna(0.0)
    tokens = evidence.table("tokens").where(lambda table: table > 0)
    usual = pace.usual_of(seconds / tokens) * tokens
    over, times = seconds - usual, seconds / usual
    for cluster in evidence.clusters:
        others = times.drop(columns=cluster).median(axis=1).fillna(1.0).clip(lower=1.0)
        held = (
            (times[cluster] > 2 * others)
            & (over[cluster] > _SLOW_S)
            & (over[cluster] > pace.over[cluster] / 2)
        )
        lasts = held.rolling(7, center=True, min_periods=1).sum() >= 4
        lost = over[cluster][held & (lasts | (over[cluster] >= _STALL_S))]
        if pace.matters(lost):
            steps = lost.index
            said = f"it computed {times[cluster][steps].median():.1f} times as long for a token as it usually does"
            said += f", the others {others[steps].median():.1f} times" * (len(evidence.clusters) > 1)
            yield _suspect("slow_host", f"cluster {cluster}", pace.anomaly(lost, [cluster]), lost, said)


def _suspect(
    cause: str, place: str, slow: Anomaly, lost: pd.Series, *said: str, clusters: tuple[str, ...] = ()
) -> Suspect:
    return Suspect(
        cause=cause,
        first_step=slow.first_step,
        last_step=slow.last_step,
        place=place,
        clusters=clusters or slow.clusters,
        evidence=said,
        anomalies=(slow,),
        lost_s=float(lost.sum()),
    )
