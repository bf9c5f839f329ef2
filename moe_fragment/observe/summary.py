"""The JSON-serializable summary statistics of a run, computed from its log."""

from __future__ import annotations

import math
import re
from collections import defaultdict
from dataclasses import asdict
from typing import Any

import numpy as np
import pandas as pd

from moe_fragment.observe.absences import find_absences
from moe_fragment.observe.layout import (
    COMPILE_FAILED,
    COMPILED,
    FAILOVER_REPLICAS,
    REPLICA_AGE,
    REPLICA_BYTES,
    STEP_DISCARDED,
    STEP_SKIPPED,
    SYNC_FAILED,
    SYNC_REFUSED,
    RunLogError,
)
from moe_fragment.observe.log_warnings import log_warnings, untrained_data
from moe_fragment.observe.merged_log import MergedLog
from moe_fragment.observe.outages import absent_experts, coordinator_outages, masked_steps, waits

_STAGE = re.compile(r"stage_(\d+)_idle_s")
_PER_CLUSTER_SECONDS = ("compute_s", "local_wait_s", "wan_wait_s", "wan_hidden_s")


def summarise(log: MergedLog) -> dict[str, Any]:
    """Summarize a run over the clusters whose logs are available.

    Return a dict with the following keys. Values that were not measured are None.

    * `run`, `emulated`: the run's name, and whether its links were emulated.
    * `clusters`, `missing_clusters`: all clusters in topology order, and the clusters without a log.
    * `steps`, `events`, `tokens`: the recorded totals. `last_step` is the number of the last step.
    * `input_tokens`: all processed tokens, on which throughput is based. `tokens` counts those with a loss.
    * `final_loss`, `eval_loss`: nats per token at the last complete step and at the last evaluation.
    * `elapsed_s`, `tokens_per_second`: total time and throughput. Each step counts the slowest cluster's time.
    * `compile_s`: the longest time that a cluster has spent compiling, over all its starts. `elapsed_s` includes it.
    * `uncompiled_regions`: the names of the regions that ran eagerly on some cluster despite `model.compile`.
    * `wan_bytes`: bytes sent between clusters, by traffic category.
    * `remote_fraction`: the share of (token, expert) pairs that another cluster computed.
    * `dedup_ratio`: the number of such pairs per token vector sent.
    * `exchange_every`: steps between cross-cluster token dispatches. None if tokens are sent always or never.
    * `merges`, `failed_merges`, `refused_merges`: the numbers of recorded, failed and rejected outer steps.
    * `trunk_distance`: the mean relative distance between the clusters' trunks.
    * `codec_error`, `error_feedback_norm`: the mean compression error and the median error-feedback residual.
    * `per_cluster`: each cluster's times and tokens. Pipelines add `bubble`, `bubble_expected` and `stages`.
    * `absences`: one dict per outage, with `cluster`, `first_step` and `last_step`. Its `back` tells whether the
      cluster rejoined, and `experts_step` is the step from which the cluster's experts were restored.
    * `discarded_steps`, `skipped_steps`: the numbers of steps that were discarded or skipped.
    * `untrained_samples`: the number of planned samples on which a finished run has not trained.
    * `masked_steps`: the number of steps in which some experts were unavailable to the router.
    * `replica_steps`: the number of steps in which read-only copies stood in for a lost cluster's experts.
    * `replica_bytes`, `replica_age`: the peak size and age in steps of any cluster's read-only expert copies.
    * `replica_exchange`: whether the run used `experts.exchange: replicas`.
    * `waits`, `coordinator_outages`: see `observe.outages`.
    * `warnings`: messages about untrained, stale or unavailable experts, and about untrained data.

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
    absences = find_absences(log)
    absent = absent_experts(log)
    tokens = int(steps["tokens"].sum())
    # Older logs count only tokens with a loss.
    input_tokens = int(steps.get("input_tokens", steps["tokens"]).fillna(steps["tokens"]).sum())
    untrained = untrained_data(log, int(log.step_numbers[-1]))
    sent_K = log.wan_bytes()[..., 0].sum(axis=(0, 1, 2))
    return {
        "run": log.name,
        "clusters": list(log.clusters),
        "missing_clusters": [name for name in log.clusters if name not in log.present],
        "emulated": log.emulated,
        "steps": len(log.step_numbers),
        "last_step": int(log.step_numbers[-1]),
        "tokens": tokens,
        "input_tokens": input_tokens,
        "final_loss": _weighted_loss(last),
        "eval_loss": _weighted_loss(final),
        "elapsed_s": _or_none(elapsed),
        "tokens_per_second": _ratio(input_tokens, elapsed),
        **_compilation(log.events),
        "wan_bytes": {name: int(sent) for name, sent in zip(log.channels, sent_K, strict=True)},
        "remote_fraction": _ratio(remote, remote + local),
        "exchange_every": _mean(fleet, "exchange_every"),
        "dedup_ratio": _ratio(remote, rows),
        "merges": _count(fleet, "trunk_distance"),
        "failed_merges": _fleet_count(log.events, SYNC_FAILED, absences),
        "refused_merges": _fleet_count(log.events, SYNC_REFUSED, absences),
        "trunk_distance": _mean(fleet, "trunk_distance"),
        "codec_error": _mean(fleet, "codec_error"),
        "error_feedback_norm": _median(fleet, "error_feedback_norm"),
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
        "untrained_samples": untrained[0] if untrained else 0,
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


def has_replica_exchange(log: MergedLog) -> bool:
    """Return whether any step of the run used the setting `experts.exchange: replicas`.

    With this setting, clusters keep read-only copies of each other's experts during normal training. Steps in which
    such copies stood in for a failed cluster do not count.
    """
    rows = log.steps.reindex(columns=[REPLICA_BYTES, FAILOVER_REPLICAS])
    return bool(((rows[REPLICA_BYTES] > 0) & rows[FAILOVER_REPLICAS].isna()).any())


def _compilation(events: pd.DataFrame) -> dict[str, Any]:
    seconds: dict[str, float] = defaultdict(float)
    regions: set[str] = set()
    for event in events[events["kind"].isin([COMPILED, COMPILE_FAILED])].to_dict("records"):
        if event["kind"] == COMPILED:
            seconds[event["cluster"]] += event["fields"].get("seconds", 0.0)
        else:
            regions.update(event["fields"].get("regions", ()))
    return {"compile_s": max(seconds.values(), default=None), "uncompiled_regions": sorted(regions)}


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


def _median(frame: pd.DataFrame, column: str) -> float | None:
    return _or_none(float(frame[column].quantile(0.5))) if column in frame else None


def _weighted_loss(rows: pd.DataFrame) -> float | None:
    rows = rows[rows["tokens"] > 0]
    return _ratio(float((rows["loss"] * rows["tokens"]).sum(skipna=False)), float(rows["tokens"].sum()))


def _fleet_count(events: pd.DataFrame, kind: str, absences: list[dict[str, Any]]) -> int:
    """Count how often a fleet-wide event of type `kind` occurred.

    Every running cluster logs the same event, but a cluster misses the events during its `absences`. The run is
    therefore split into periods in which no cluster leaves or rejoins. Each period contributes the highest count of any
    one cluster.
    """
    changes = sorted(
        step for absence in absences for step in (absence["first_step"], absence["last_step"] + 1)
    )
    matching = events[events["kind"] == kind]
    since = np.searchsorted(changes, matching["step"], side="right")
    counts = matching.groupby([since, "cluster"], observed=True).size()
    return int(counts.groupby(level=0).max().sum())


def _ratio(numerator: float, denominator: float) -> float | None:
    return _or_none(numerator / denominator) if denominator else None


def _or_none(value: float) -> float | None:
    return float(value) if math.isfinite(value) else None
