"""The JSON-serializable summary statistics of a run, computed from its log."""

from __future__ import annotations

import math
import re
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

import numpy as np
import pandas as pd

from moe_fragment.observe.layout import (
    FAILOVER_REPLICAS,
    REPLICA_AGE,
    REPLICA_BYTES,
    STEP_DISCARDED,
    STEP_SKIPPED,
    SYNC_FAILED,
    SYNC_REFUSED,
    RunLogError,
)
from moe_fragment.observe.log_warnings import log_warnings
from moe_fragment.observe.outages import absent_experts, coordinator_outages, masked_steps, waits

if TYPE_CHECKING:
    from moe_fragment.observe.runlog import RunLog

_STAGE = re.compile(r"stage_(\d+)_idle_s")
_PER_CLUSTER_SECONDS = ("compute_s", "local_wait_s", "wan_wait_s", "wan_hidden_s")


def summarise(log: RunLog) -> dict[str, Any]:
    """Summarize a run over the clusters whose logs are available. Values that were not measured are None.

    Returns:
        A dict with `run`, `clusters` (in topology order), `missing_clusters`, `emulated`, `steps` (the number
        recorded), `last_step`, `tokens`, `final_loss` and `eval_loss` (token-weighted nats at the last complete step
        and the last evaluation), `elapsed_s` (summed step times of the slowest cluster), `tokens_per_second`,
        `wan_bytes` (sent, by channel), `remote_fraction`, `exchange_every` (steps between cross-cluster dispatches;
        None if always or never), `dedup_ratio`, `merges`, `failed_merges` and `refused_merges` (outer step counts),
        mean `trunk_distance`, `codec_error` and `error_feedback_norm`, `per_cluster` (seconds and tokens; for pipelines
        also `bubble`, `bubble_expected` and `stages`), `absences`, `events`, `discarded_steps`, `skipped_steps`,
        `masked_steps`, `replica_steps` (in which frozen replicas stood in for a lost cluster), the largest
        `replica_bytes` and `replica_age` of any cluster, `replica_exchange` (whether that mode was used), `waits` and
        `coordinator_outages` (see `observe.outages`), and `warnings` (about untrained, stale or masked experts).
        Each absence has `cluster`, `first_step`, `last_step`, `back` (whether the cluster rejoined) and `experts_step`
        (the step from which its experts were restored).
        `remote_fraction` is the share of (token, expert) pairs served by another cluster, and `dedup_ratio` the number
        of such pairs per token vector sent.

    Raises:
        RunLogError: if no step has been recorded yet.
    """
    steps = log.steps
    if steps.empty:
        raise RunLogError(f"{log.paths[0]}: the run has not finished its first step")
    last = steps[steps["step"] == (log.last_complete_step or steps["step"].iloc[-1])]
    evaluations = log.evaluations
    final = evaluations[evaluations["step"] == evaluations["step"].max()]
    remote, local, rows = (_total(steps, name) for name in ("remote_pairs", "local_pairs", "remote_rows"))
    elapsed = steps.groupby("step")["step_s"].max().sum() if "step_s" in steps else math.nan
    fleet = steps.drop_duplicates("step")  # fleet-wide metrics are identical on all clusters
    absences, absent = _absences(log), absent_experts(log)
    tokens = int(steps["tokens"].sum())
    sent_K = log.wan_bytes()[..., 0].sum(axis=(0, 1, 2))
    return {
        "run": log.name,
        "clusters": list(log.clusters),
        "missing_clusters": [name for name in log.clusters if name not in log.present],
        "emulated": log.emulated,
        "steps": len(log.step_numbers),
        "last_step": int(log.step_numbers[-1]),
        "tokens": tokens,
        "final_loss": _weighted_loss(last),
        "eval_loss": _weighted_loss(final),
        "elapsed_s": _or_none(elapsed),
        "tokens_per_second": _ratio(tokens, elapsed),
        "wan_bytes": {name: int(sent) for name, sent in zip(log.channels, sent_K, strict=True)},
        "remote_fraction": _ratio(remote, remote + local),
        "exchange_every": _mean(fleet, "exchange_every"),
        "dedup_ratio": _ratio(remote, rows),
        "merges": _count(fleet, "trunk_distance"),
        "failed_merges": _fleet_count(log.events, SYNC_FAILED, absences),
        "refused_merges": _fleet_count(log.events, SYNC_REFUSED, absences),
        "trunk_distance": _mean(fleet, "trunk_distance"),
        "codec_error": _mean(fleet, "codec_error"),
        "error_feedback_norm": _mean(fleet, "error_feedback_norm"),
        "per_cluster": {
            str(name): {
                **{field: _or_none(_total(part, field)) for field in _PER_CLUSTER_SECONDS},
                "tokens": int(part["tokens"].sum()),
                **_pipeline(part),
            }
            for name, part in steps.groupby("cluster", observed=True)
        },
        "absences": absences,
        "events": len(log.events),
        "discarded_steps": _fleet_count(log.events, STEP_DISCARDED, absences),
        "skipped_steps": _fleet_count(log.events, STEP_SKIPPED, absences),
        "masked_steps": len(masked_steps(log)),
        "replica_steps": int(absent.loc[absent["replicas"], "step"].nunique()),
        **{
            name: _or_none(steps[name].max()) if name in steps else None
            for name in (REPLICA_BYTES, REPLICA_AGE)
        },
        "replica_exchange": has_replica_exchange(log),
        "waits": [{**asdict(wait), "clusters": [*wait.clusters]} for wait in waits(log)],
        "coordinator_outages": [
            {**asdict(outage), "clusters": [*outage.clusters]} for outage in coordinator_outages(log)
        ],
        "warnings": log_warnings(log),
    }


def has_replica_exchange(log: RunLog) -> bool:
    """Return whether any step used `experts.exchange: replicas`, which keeps frozen replicas without an outage."""
    rows = log.steps.reindex(columns=[REPLICA_BYTES, FAILOVER_REPLICAS])
    return bool(((rows[REPLICA_BYTES] > 0) & rows[FAILOVER_REPLICAS].isna()).any())


def _absences(log: RunLog) -> list[dict[str, Any]]:
    """Return one record per cluster outage, sorted by first step."""
    steps, absences = log.step_numbers, []
    healed = log.events[log.events["kind"] == "healed"]
    for name, missed in log.absent.groupby("cluster", observed=True)["step"]:
        places = np.searchsorted(steps, missed)
        recorded = log.steps.loc[log.steps["cluster"] == name, "step"].to_numpy()
        for outage in np.split(places, np.flatnonzero(np.diff(places) > 1) + 1):
            last = int(steps[outage[-1]])
            # With local steps, peers only notice an outage at their next outer step.
            before = recorded[recorded < steps[outage[0]]]
            first = int(steps[np.searchsorted(steps, before[-1]) + 1] if len(before) else steps[outage[0]])
            rejoins = healed[(healed["cluster"] == name) & (healed["step"] == last)]["fields"]
            absences.append(
                {
                    "cluster": str(name),
                    "first_step": first,
                    "last_step": last,
                    "back": last < int(steps[-1]) and (name in log.members or bool((recorded > last).any())),
                    # Experts restored from live replicas are up to date.
                    "experts_step": rejoins.iloc[-1].get("experts_step", last) if len(rejoins) else None,
                }
            )
    return sorted(absences, key=lambda absence: absence["first_step"])


def _pipeline(part: pd.DataFrame) -> dict[str, Any]:
    """Return a cluster's pipeline bubble and per-stage wait times, or an empty dict if it has no pipeline."""
    names = [name for name in part.columns if part[name].notna().any()]
    numbers = sorted(int(match[1]) for name in names if (match := _STAGE.fullmatch(name)))
    if not numbers:
        return {}
    return {
        "bubble": _mean(part, "bubble"),
        "bubble_expected": _mean(part, "bubble_expected"),
        "stages": [
            {what: _or_none(_total(part, f"stage_{number}_{what}")) for what in ("idle_s", "wan_wait_s")}
            for number in numbers
        ],
    }


def _total(frame: pd.DataFrame, column: str) -> float:
    return float(frame[column].sum(min_count=1)) if column in frame else math.nan


def _count(frame: pd.DataFrame, column: str) -> int:
    return int(frame[column].notna().sum()) if column in frame else 0


def _mean(frame: pd.DataFrame, column: str) -> float | None:
    return _or_none(float(frame[column].mean())) if column in frame else None


def _weighted_loss(rows: pd.DataFrame) -> float | None:
    rows = rows[rows["tokens"] > 0]
    return _ratio(float((rows["loss"] * rows["tokens"]).sum(skipna=False)), float(rows["tokens"].sum()))


def _fleet_count(events: pd.DataFrame, kind: str, absences: list[dict[str, Any]]) -> int:
    """Count the events of `kind` that every participating cluster logs, without counting them once per cluster.

    The run is split wherever a cluster leaves or rejoins, and the highest per-cluster counts of the parts are summed.
    """
    changes = sorted(
        step for absence in absences for step in (absence["first_step"], absence["last_step"] + 1)
    )
    matching = events[events["kind"] == kind]
    since = np.searchsorted(changes, matching["step"], side="right")
    counts = matching.groupby([since, "cluster"]).size()
    return int(counts.groupby(level=0).max().sum())


def _ratio(numerator: float, denominator: float) -> float | None:
    return _or_none(numerator / denominator) if denominator else None


def _or_none(value: float) -> float | None:
    return float(value) if math.isfinite(value) else None
