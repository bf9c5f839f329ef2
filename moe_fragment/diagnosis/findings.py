"""Finds the likely causes of a training run's anomalies, and ranks them.

A cause explains an anomaly if it can produce that kind of anomaly and was active at, or shortly before, the anomaly's
start. The findings are ranked in this order:

1. Problems that harm the model. The earliest comes first, because it may have caused the later ones.
2. Slowdowns, longest first.
3. Unexplained anomalies that did not affect the loss.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from moe_fragment.diagnosis.advice import advise
from moe_fragment.diagnosis.anomalies import Anomaly, find_anomalies, is_benign_spike
from moe_fragment.diagnosis.causes import CAUSES, RESPONSES, Suspect
from moe_fragment.diagnosis.detectors import find_suspects, recomputations
from moe_fragment.diagnosis.evidence import Evidence
from moe_fragment.diagnosis.stragglers import find_stragglers
from moe_fragment.observe import RunLog
from moe_fragment.observe.log_warnings import log_warnings
from moe_fragment.prose import join_names

_AFTERMATH_STEPS = 12
_PERSISTENT_CAUSES = ("flipped_bit", "wrong_rate")
"""Faults after which model replicas stay different, so they can explain replica drift detected at any later step."""


@dataclass(frozen=True, kw_only=True)
class Finding:
    """A likely root cause, the steps in which it was active, and the anomalies that it explains.

    Attributes:
        cause: the kind of problem, as a key of `CAUSES`.
        title: the display name of the cause.
        place: the affected cluster, rank or link as display text. Empty if the whole fleet is affected.
        clusters: the affected clusters. Empty if the whole fleet is affected.
        anomalies: the symptoms that this cause explains. Empty if the cause has had no visible effect yet.
        evidence: observations that support this cause.
        ruled_out: observations that exclude other causes.
        lost_s: training time lost in seconds, for causes that only slow the run down.
        response: how the fleet handled a lost cluster, if any. `masked` means that the lost experts were skipped.
            `replicas` means that frozen copies replaced them. `waited` means that training paused.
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
    response: str = ""


@dataclass(frozen=True)
class Diagnosis:
    """The problems that `diagnose` found in a run's log.

    `findings` lists their likely causes, and is empty for a healthy run. `unseen` lists the checks that could not run
    because the log lacks the data.
    """

    run: str
    steps: int
    emulated: bool
    findings: tuple[Finding, ...]
    unseen: tuple[str, ...]
    warnings: tuple[str, ...] = ()
    """Warnings about untrained, stale or masked experts, as in the run's summary."""

    def to_dict(self) -> dict[str, Any]:
        """Return the diagnosis in the format of `diagnose --json`."""
        return asdict(self)


def diagnose(run: RunLog | str | Path | Sequence[str | Path]) -> Diagnosis:
    """Find the anomalies of a finished or ongoing run and attribute each to a likely cause.

    Args:
        run: a run directory, some of its cluster directories, or an open log.

    Raises:
        RunLogError: if the run is unreadable or has not completed a step.
    """
    evidence = Evidence(run if isinstance(run, RunLog) else RunLog(run))
    stragglers, slow = find_stragglers(evidence)
    candidates = sorted([*find_suspects(evidence), *stragglers], key=lambda item: [*CAUSES].index(item.cause))
    for anomaly in [*find_anomalies(evidence), *slow]:
        index = next(
            (index for index, suspect in enumerate(candidates) if _explains(suspect, anomaly)),
            len(candidates),
        )
        if index == len(candidates):
            candidates.append(_default_suspect(anomaly))
        candidates[index] = replace(candidates[index], anomalies=(*candidates[index].anomalies, anomaly))
    reported = sorted((item for item in candidates if _should_report(evidence, item)), key=_severity)
    findings = tuple(_finding(evidence, suspect, candidates) for suspect in reported)
    return Diagnosis(
        evidence.log.name,
        evidence.last,
        evidence.log.emulated,
        findings,
        (*_limitations(evidence),),
        (*log_warnings(evidence.log),),
    )


def _should_report(evidence: Evidence, suspect: Suspect) -> bool:
    if suspect.cause == "unknown":
        return not all(is_benign_spike(evidence, anomaly) for anomaly in suspect.anomalies)
    return suspect.standalone or bool(suspect.anomalies)


def _explains(suspect: Suspect, anomaly: Anomaly) -> bool:
    if anomaly.kind not in CAUSES[suspect.cause].explains:
        return suspect.cause == "unknown" and _follows(suspect, anomaly)
    if anomaly.kind == "slow" and suspect.lost_s and not suspect.response:
        return False  # straggler suspects already list their slow steps
    if anomaly.kind == "little" and not set(anomaly.clusters) & set(suspect.clusters):
        return False
    if anomaly.kind == "drift" and suspect.cause in _PERSISTENT_CAUSES:
        return anomaly.first_step >= suspect.first_step
    return _follows(suspect, anomaly)


def _follows(suspect: Suspect, anomaly: Anomaly) -> bool:
    """Return whether the anomaly starts while the suspected cause is active or the run is still recovering from it."""
    spikes = [item.last_step for item in suspect.anomalies if item.kind in ("loss", "norm", "not_finite")]
    return suspect.first_step <= anomaly.first_step <= max([suspect.last_step, *spikes]) + _AFTERMATH_STEPS


def _default_suspect(anomaly: Anomaly) -> Suspect:
    """Return the fallback cause for an anomaly that no detector explains."""
    cause = {"starving": "starved_expert", "not_finite": "overflow"}.get(anomaly.kind, "unknown")
    detail = ("no outage or other fault coincided with the onset",) * (cause == "starved_expert")
    return Suspect(cause, anomaly.first_step, anomaly.last_step, detail)


def _severity(suspect: Suspect) -> tuple[int, float]:
    kinds = {anomaly.kind for anomaly in suspect.anomalies}
    if suspect.cause == "unknown" and kinds <= {"norm", "slow"}:
        return 3, suspect.first_step
    if suspect.lost_s or suspect.cause in ("failing_link", "lost_coordinator"):
        return 2, -suspect.lost_s
    began = min((anomaly.first_step for anomaly in suspect.anomalies), default=suspect.last_step)
    return int(suspect.cause in ("unknown", "starved_expert")), began


def _finding(evidence: Evidence, suspect: Suspect, candidates: Sequence[Suspect]) -> Finding:
    title = CAUSES[suspect.cause].title + (f" ({RESPONSES[suspect.response]})" if suspect.response else "")
    fields = {name: value for name, value in vars(suspect).items() if name != "standalone"}
    ruled_out = tuple(_ruled_out(evidence, suspect, candidates))
    return Finding(**fields, title=title, ruled_out=ruled_out, advice=advise(evidence, suspect))


def _ruled_out(evidence: Evidence, suspect: Suspect, candidates: Sequence[Suspect]) -> Iterator[str]:
    """Yield evidence against alternative explanations of a training problem.

    Each item is a phrase for the report, such as "no disk was slow". `suspect` is the likely cause of the problem, and
    `candidates` lists all detected causes. A cause that was active at the same time as `suspect` is never ruled out.
    """
    if not suspect.anomalies:
        return
    first, last = suspect.first_step, max(suspect.last_step, suspect.anomalies[0].first_step)
    error = evidence.table("codec_error").loc[first - 1 : last].max().max()
    later = any(step >= first for step, *_ in recomputations(evidence))
    monitored = evidence.has("read_s")
    cleared = {
        "flipped_bit": "no weight corruption was detected" * monitored,
        "bad_data": "data statistics were normal"
        * bool(evidence.table("data_surprise").loc[first:last].count().sum()),
        "wrong_arithmetic": "ranks computed the same loss for the same sequence" * later,
        "wrong_rate": "learning rates matched the schedule" * monitored,
        "coarse_codec": f"the codec error was at most {error:.1%}" if error >= 0 else "",
    }
    if all(anomaly.kind == "slow" for anomaly in suspect.anomalies):
        cleared = {
            "slow_disk": "no disk was slow" * monitored,
            "slow_link": "no link was slower than usual" * (monitored and len(evidence.log.clusters) > 1),
            "slow_host": "no cluster was a straggler",
        }
    active = {item.cause for item in candidates if item.first_step <= last and item.last_step >= first - 1}
    yield from (detail for cause, detail in cleared.items() if detail and cause not in active)


def _limitations(evidence: Evidence) -> Iterator[str]:
    if missing := [name for name in evidence.log.clusters if name not in evidence.clusters]:
        yield f"The log of {join_names(missing)} is missing."
    if not evidence.has("read_s"):
        yield "This log is from an earlier version and has no data on memory, arithmetic, data, disk or link faults."
    elif evidence.events("chain"):
        yield "Arithmetic was not cross-checked, because the clusters of a cross-cluster pipeline share no layers."
    elif not any(recomputations(evidence)):
        yield "Arithmetic was not cross-checked; that needs an evaluation by two ranks with identical trunks."
    if len(evidence.steps) < 20:
        yield "The run has too few steps to distinguish spikes from noise."
    elif evidence.has("read_s") and not evidence.has("data_surprise"):
        yield "The training data was not checked, because the log has no token statistics."
