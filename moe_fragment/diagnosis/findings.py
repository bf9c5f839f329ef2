"""Which suspect explains which anomaly, and in which order they are told.

A suspect explains what begins while it is at work or shortly after, if it can bring that kind about. What harms the
model comes first, the earliest before what may follow from it; then what only took time, the longest first;
last what has neither a cause nor an effect on the loss.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from moe_fragment.diagnosis.anomalies import Anomaly, anomalies, passes
from moe_fragment.diagnosis.causes import CAUSES, Suspect
from moe_fragment.diagnosis.detectors import recomputations, suspects
from moe_fragment.diagnosis.evidence import Evidence, listed
from moe_fragment.diagnosis.stragglers import delays
from moe_fragment.observe import RunLog

_AFTERMATH_STEPS = 12
_LASTING = ("flipped_bit", "wrong_rate")
"""Causes that leave copies apart, which may be noticed at any later merge or evaluation."""


@dataclass(frozen=True, kw_only=True)
class Finding:
    """A likely cause, with what it brought about.

    Attributes:
        cause: its name in `CAUSES`; `title` is for people.
        place: where, in words; `clusters` by name. Empty for the whole fleet.
        first_step, last_step: when it was at work.
        anomalies: what it explains; none if nothing has come of it so far.
        evidence: what speaks for it.
        ruled_out: what speaks against other causes.
        lost_s: time that it took, where that is all it did.
        advice: what to do.
    """

    cause: str
    title: str
    place: str
    clusters: tuple[str, ...]
    first_step: int
    last_step: int
    anomalies: tuple[Anomaly, ...]
    evidence: tuple[str, ...]
    ruled_out: tuple[str, ...]
    lost_s: float
    advice: str


@dataclass(frozen=True)
class Diagnosis:
    """Of a run; `findings` are empty for a healthy one, and `unseen` says what its log has no evidence about."""

    run: str
    steps: int
    emulated: bool
    findings: tuple[Finding, ...]
    unseen: tuple[str, ...]

    def to_dict(self) -> dict[str, Any]:
        """What `--json` prints."""
        return asdict(self)


def diagnose(run: RunLog | str | Path | Sequence[str | Path]) -> Diagnosis:
    """Every anomaly of a run, finished or not, with its likely cause.

    Args:
        run: its directory, those of some of its clusters, or its log.

    Raises:
        RunLogError: there is no readable run, or it has not finished a step.
    """
    evidence = Evidence(run if isinstance(run, RunLog) else RunLog(run))
    holding_up, slow = delays(evidence)
    known = sorted([*suspects(evidence), *holding_up], key=lambda each: [*CAUSES].index(each.cause))
    for anomaly in [*anomalies(evidence), *slow]:
        at = next((at for at, suspect in enumerate(known) if _explains(suspect, anomaly)), len(known))
        if at == len(known):
            known.append(_by_default(anomaly))
        known[at] = replace(known[at], anomalies=(*known[at].anomalies, anomaly))
    told = sorted((each for each in known if _is_told(evidence, each)), key=_gravity)
    findings = tuple(_finding(evidence, suspect, known) for suspect in told)
    return Diagnosis(evidence.log.name, evidence.last, evidence.log.emulated, findings, (*_unseen(evidence),))


def _is_told(evidence: Evidence, suspect: Suspect) -> bool:
    if suspect.cause == "unknown":
        return not all(passes(evidence, anomaly) for anomaly in suspect.anomalies)
    return suspect.by_itself or bool(suspect.anomalies)


def _explains(suspect: Suspect, anomaly: Anomaly) -> bool:
    if anomaly.kind not in CAUSES[suspect.cause].explains:
        return suspect.cause == "unknown" and _follows(suspect, anomaly)
    if anomaly.kind == "slow" and suspect.lost_s:
        return False  # it has named its steps itself
    if anomaly.kind == "little" and not set(anomaly.clusters) & set(suspect.clusters):
        return False
    if anomaly.kind == "drift" and suspect.cause in _LASTING:
        return anomaly.first_step >= suspect.first_step
    return _follows(suspect, anomaly)


def _follows(suspect: Suspect, anomaly: Anomaly) -> bool:
    """Whether it begins while the suspect is at work, or while the run still recovers from that."""
    spikes = [each.last_step for each in suspect.anomalies if each.kind in ("loss", "norm", "not_finite")]
    return suspect.first_step <= anomaly.first_step <= max([suspect.last_step, *spikes]) + _AFTERMATH_STEPS


def _by_default(anomaly: Anomaly) -> Suspect:
    """What is left where no other cause was at work."""
    cause = {"starving": "starved_expert", "not_finite": "overflow"}.get(anomaly.kind, "unknown")
    said = ("its cluster was there, and nothing else happened when it began",) * (cause == "starved_expert")
    return Suspect(cause=cause, first_step=anomaly.first_step, last_step=anomaly.last_step, evidence=said)


def _gravity(suspect: Suspect) -> tuple[int, float]:
    kinds = {anomaly.kind for anomaly in suspect.anomalies}
    if suspect.cause == "unknown" and kinds <= {"norm", "slow"}:
        return 3, suspect.first_step
    if suspect.lost_s or suspect.cause == "failing_link":
        return 2, -suspect.lost_s
    began = min((anomaly.first_step for anomaly in suspect.anomalies), default=suspect.last_step)
    return int(suspect.cause in ("unknown", "starved_expert")), began


def _finding(evidence: Evidence, suspect: Suspect, known: Sequence[Suspect]) -> Finding:
    cause = CAUSES[suspect.cause]
    return Finding(
        cause=suspect.cause,
        title=cause.title,
        place=suspect.place,
        clusters=suspect.clusters,
        first_step=suspect.first_step,
        last_step=suspect.last_step,
        anomalies=suspect.anomalies,
        evidence=suspect.evidence,
        ruled_out=(*_ruled_out(evidence, suspect, known),),
        lost_s=suspect.lost_s,
        advice=cause.advice,
    )


def _ruled_out(evidence: Evidence, suspect: Suspect, known: Sequence[Suspect]) -> Iterator[str]:
    """What the log has on other causes of the same anomalies, where none of it points to them at that time."""
    if not suspect.anomalies:
        return
    first, last = suspect.first_step, max(suspect.last_step, suspect.anomalies[0].first_step)
    error = evidence.table("codec_error").loc[first - 1 : last].max().max()
    later = any(step >= first for step, *_ in recomputations(evidence))
    watched = evidence.has("read_s")
    cleared = {
        "flipped_bit": "no weight changed by itself" * watched,
        "bad_data": "the data was as usual"
        * bool(evidence.table("data_surprise").loc[first:last].count().sum()),
        "wrong_arithmetic": "ranks agree when they compute the same sequence" * later,
        "wrong_rate": "learning rates were those of the schedule" * watched,
        "coarse_codec": f"the codec lost {error:.1%} at most" if error >= 0 else "",
    }
    if all(anomaly.kind == "slow" for anomaly in suspect.anomalies):
        cleared = {
            "slow_disk": "no disk was slow" * watched,
            "slow_link": "no link was slower than usual" * (watched and len(evidence.log.clusters) > 1),
            "slow_host": "no cluster computed more slowly than the others",
        }
    at_work = {each.cause for each in known if each.first_step <= last and each.last_step >= first - 1}
    yield from (said for cause, said in cleared.items() if said and cause not in at_work)


def _unseen(evidence: Evidence) -> Iterator[str]:
    if missing := [name for name in evidence.log.clusters if name not in evidence.clusters]:
        yield f"The log of {listed(missing)} is not here."
    if not evidence.has("read_s"):
        yield "An earlier version wrote this log: it has no evidence on memory, arithmetic, data, disks and links."
    elif evidence.events("chain"):
        yield "The clusters of a chain have no layer in common, so that nobody checks their arithmetic."
    elif not any(recomputations(evidence)):
        yield "No two ranks have computed the same sequence with the same trunk yet; they do at evaluations."
    if len(evidence.steps) < 20:
        yield "So few steps do not tell a spike from noise."
