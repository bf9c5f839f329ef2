"""What the fleet did during outages: it masked a lost cluster's experts, served them from replicas, or waited."""

from __future__ import annotations

import contextlib
import json
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
import pandas as pd

from moe_fragment.observe.layout import (
    COORDINATOR_OUTAGE,
    FAILOVER_REPLICAS,
    GONE,
    MASKED,
    WAIT_ENDS,
    WAITING,
)
from moe_fragment.observe.merged_log import MergedLog

_AWAITED = {
    WAITING: re.compile(r"waiting for cluster (.+?), because"),
    GONE: re.compile(r"^cluster (\S+) is gone .*; the pipeline waits for it$", re.DOTALL),
}
_PIPELINE_RESUMED = re.compile(r"the pipeline that paused at step (\d+)")
_STOPPED = ("stopped", "left")


@dataclass(frozen=True)
class Wait:
    """A period in which the whole fleet paused training to wait for lost clusters.

    Attributes:
        clusters: names of the lost clusters. Empty if a pipeline stage restarted before the others noticed its failure.
        step: the last step before the pause.
        seconds: duration of the pause, or None if its end is not in the log.
        continued_from: the step that training resumed from, or None if it has not resumed. Lower than `step` after a
            rollback.
    """

    clusters: tuple[str, ...]
    step: int
    seconds: float | None
    continued_from: int | None
    reason: str


@dataclass(frozen=True)
class CoordinatorOutage:
    """A period in which `clusters` could not reach the fleet's coordinator.

    It lasted from training step `first_step` to `last_step`, inclusive.
    """

    clusters: tuple[str, ...]
    first_step: int
    last_step: int
    seconds: float


def absent_experts(log: MergedLog) -> pd.DataFrame:
    """Return a table of what happened to a cluster's experts while that cluster was absent from training.

    The table has one row per step and absent cluster. Three boolean columns describe the experts that no remaining
    cluster holds. All three are False if there were no such experts.

    * `masked`: tokens could not be routed to these experts.
    * `replicas`: frozen copies on other clusters stood in for them.
    * `stale`: they are trainable and missed the step's update.
    """
    frame, rows = log.absent.assign(masked=False, replicas=False, stale=False), log.steps
    if frame.empty:
        return frame
    frame["masked"] = _had_unique_experts(log)  # earlier versions always masked, and logged no details
    seen = set()
    for event in _events(log, GONE):
        if isinstance(name := event.fields.get("cluster"), str):
            # Later events take precedence, as after a failover or a restart with other settings.
            since = (frame["cluster"] == name) & (frame["step"] > (event.step if name in seen else 0))
            seen.add(name)
            for flag in ("masked", "stale"):
                frame.loc[since, flag] = event.fields.get(flag) is True
    if FAILOVER_REPLICAS in rows:
        frame["replicas"] = frame["step"].isin(rows.loc[rows[FAILOVER_REPLICAS] > 0, "step"])
    return frame.assign(masked=frame["masked"] & ~frame["replicas"])


def _had_unique_experts(log: MergedLog) -> pd.Series:
    """Return whether each absent cluster held the only copy of some expert.

    The result is aligned with `log.absent`, which has one row per step and absent cluster. All rows are checked against
    the run's latest expert placement.
    """
    for directory in log.directories if not _events(log, "chain") else ():
        with contextlib.suppress(OSError, ValueError, LookupError, TypeError, AttributeError, RecursionError):
            placement, owners = json.loads((directory / "placement.json").read_bytes()), set()
            for layer in placement["layers"].values():
                copies = Counter(expert for held in layer for expert in held)
                for name, held in zip(placement["clusters"], layer, strict=True):
                    if any(copies[expert] == 1 for expert in held):
                        owners.add(name)
            return log.absent["cluster"].isin(owners)
    return pd.Series(False, log.absent.index)


def locally_routed_steps(log: MergedLog) -> list[int]:
    """Return the steps in which a pretrained model could use only each cluster's own experts.

    The settings `experts.exchange: local` and `experts.exchange_every` cause such steps. They matter for a pretrained
    model because its router learned to choose among all experts.
    """
    steps, masked = log.step_numbers, set()
    for _, events in log.events.groupby("cluster", observed=True):
        active = np.zeros(len(steps), dtype=bool)
        for event in events[events["kind"].isin((MASKED, "resumed"))].itertuples():
            if event.kind == "resumed" or "setting" in event.fields:  # every start repeats the warning
                active[steps > event.step] = event.kind == MASKED
        if active.any():
            rows = log.steps[(log.steps["cluster"] == event.cluster) & log.steps["step"].isin(steps[active])]
            dispatched = rows.reindex(columns=["remote_pairs"])["remote_pairs"] > 0
            masked.update(rows.loc[~dispatched, "step"].tolist())
    return sorted(masked)


def masked_steps(log: MergedLog) -> list[int]:
    """Return the steps in which some experts were unavailable to the router.

    This happens when the only cluster that holds an expert is lost. Steps that keep tokens inside their own cluster
    also count if the model is pretrained, because its router learned to choose among all experts.
    """
    absent = absent_experts(log)
    return sorted({*absent.loc[absent["masked"], "step"].tolist(), *locally_routed_steps(log)})


def waits(log: MergedLog) -> list[Wait]:
    """Return the periods in which training paused to wait for lost clusters, in step order.

    A pause is included even if the run later rolled back to an earlier step.
    """
    merged: dict[tuple[Any, ...], Wait] = {}
    events = _events(log, *_AWAITED, *WAIT_ENDS, *_STOPPED)
    for cluster in log.present:  # durations come from one cluster's clock
        repeats: Counter[tuple[Any, ...]] = Counter()
        for wait in _waits_of([event for event in events if event.cluster == cluster]):
            repeats[wait.clusters, wait.step] += 1
            key = wait.clusters, wait.step, repeats[wait.clusters, wait.step]
            if key not in merged or merged[key].continued_from is None:
                merged[key] = wait
    for event in events:
        if match := _PIPELINE_RESUMED.match(event.message):
            step = int(match[1])
            if not any(abs(wait.step - step) <= 1 for wait in merged.values()):
                merged[(), step] = Wait((), step, None, int(event.step), "a pipeline stage restarted")
    return sorted(merged.values(), key=lambda wait: wait.step)


def _waits_of(events: list[Any]) -> Iterator[Wait]:
    awaited: dict[str, None] = {}
    start = stop = None
    for event in [*events, None]:
        if event and event.kind in _AWAITED and (match := _AWAITED[event.kind].search(event.message)):
            awaited |= dict.fromkeys(re.split(", | and ", match[1]))
            start = start or event
        elif start and event and event.kind in _STOPPED:
            stop = stop or event
        elif start and (event is None or event.kind in WAIT_ENDS):
            end = stop or event
            seconds = max(0.0, float(end.time - start.time)) if end else None
            yield Wait(
                (*awaited,), int(start.step), seconds, int(event.step) if event else None, start.message
            )
            awaited, start, stop = {}, None, None


def coordinator_outages(log: MergedLog) -> list[CoordinatorOutage]:
    """Return the periods in which clusters could not reach the coordinator, in step order.

    Each cluster logs outages separately, so overlapping periods are merged.
    """
    outages: list[CoordinatorOutage] = []
    for event in sorted(_events(log, COORDINATOR_OUTAGE), key=lambda event: event.step):
        seconds, rows = event.fields.get("seconds"), log.steps
        if type(seconds) not in (int, float) or not 0 <= seconds < 1e9:
            continue
        during = (rows["cluster"] == event.cluster) & rows["time"].between(event.time - seconds, event.time)
        first, clusters = int(min([event.step, *rows.loc[during, "step"]])), [event.cluster]
        if outages and first <= outages[-1].last_step + 1:
            earlier = outages.pop()
            first, seconds = min(first, earlier.first_step), max(seconds, earlier.seconds)
            clusters += earlier.clusters
        names = tuple(name for name in log.clusters if name in clusters)
        outages.append(CoordinatorOutage(names, first, int(event.step), float(seconds)))
    return outages


def _events(log: MergedLog, *kinds: str) -> list[Any]:
    return list(log.events[log.events["kind"].isin(kinds)].itertuples())
