"""The warnings with which commands end: untrained, stale or masked experts, and saved steps that are left out."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from moe_fragment.observe.expert_age import read_events, stale_expert_warnings, staleness_warnings
from moe_fragment.observe.layout import GONE, MASKED, RunLogError

if TYPE_CHECKING:
    from moe_fragment.observe.runlog import RunLog


def run_warnings(run: Path, step: int | None = None) -> list[str]:
    """Return the warnings about the model at `step`, by default the latest. A missing or damaged log raises nothing.

    The metrics of an uneventful run are not read, so a preempted process can call this before it exits.
    """
    events = [event for log in read_events(run).values() for event in log]
    if not any(event["kind"] in (GONE, MASKED) or "experts_step" in event["fields"] for event in events):
        return []
    from moe_fragment.observe.runlog import RunLog

    with contextlib.suppress(RunLogError, OSError):
        return log_warnings(RunLog(run), step)
    return stale_expert_warnings(run, max(event["step"] for event in events) if step is None else step)


def log_warnings(log: RunLog, step: int | None = None) -> list[str]:
    """Return the warnings about the model at `step`; by default at the latest step, and about an ongoing outage."""
    from moe_fragment.observe import outages

    events = {
        str(name): part.to_dict("records") for name, part in log.events.groupby("cluster", observed=True)
    }
    # A cluster that was restored at the end of the run has no metrics of its last steps.
    resumed = log.events.loc[log.events["kind"] == "resumed", "step"].tail(1)
    last = int(max([0, *log.step_numbers[-1:], *resumed])) if step is None else step
    warnings = staleness_warnings(events, last)
    if masked := [number for number in outages.masked_steps(log) if number <= last]:
        warnings.append(
            f"Experts were masked in {len(masked):,} of {last:,} steps, from step {masked[0]:,} to {masked[-1]:,}. "
            "Such steps harm a trained model; frozen replicas avoid them (experts.exchange, experts.on_cluster_loss)."
        )
    return [*warnings, *(_ongoing_outages(log, last) if step is None else ())]


def _ongoing_outages(log: RunLog, last: int) -> Iterator[str]:
    from moe_fragment.observe import outages

    absent = outages.absent_experts(log)
    # Any later start or rejoin of the cluster restores its experts, which has its own warning.
    restored = {
        str(event.fields.get("cluster", event.cluster))
        for event in log.events[log.events["step"] >= last].itertuples()
        if "experts_step" in event.fields
    }
    names = absent.loc[absent["stale"] & (absent["step"] == last), "cluster"].tolist()
    for name in names:
        if name not in restored and name in log.members:
            missed, first = set(absent.loc[absent["cluster"] == name, "step"]), last
            while first - 1 in missed:
                first -= 1
            yield (
                f"Cluster {name} has been absent since step {first:,} of {last:,}, so its experts are stale and an "
                f"export leaves out all steps after its last checkpoint. {_recovery_advice([name])}"
            )
    for wait in outages.waits(log):
        if wait.continued_from is None and wait.step >= last:
            yield (
                f"Training paused after step {wait.step:,} to wait for cluster {' and '.join(wait.clusters)}. An "
                f"export leaves out all steps after its last checkpoint. {_recovery_advice(wait.clusters)}"
            )


def later_step_warnings(run: Path, step: int, saved: Mapping[str, Sequence[int]]) -> list[str]:
    """Return a warning if any cluster has saved a step after `step`, with the way to get that step.

    Args:
        saved: the checkpoints within reach, by cluster. The logs in `run` tell of those on other machines.
    """
    known, logs = {name: set(steps) for name, steps in saved.items()}, read_events(run)
    for name, steps in known.items():
        logged: set[int] = set()
        for event in logs.get(name, ()):
            if event["kind"] == "resumed":  # later steps were rolled back
                logged = {number for number in logged if number <= event["step"]}
            elif event["kind"] == "checkpoint":
                logged.add(event["step"])
        steps |= logged
    latest = max(set().union(*known.values()), default=0)
    if latest <= step:
        return []
    omitted = f"Step {latest:,} is" if latest == step + 1 else f"Steps {step + 1:,} to {latest:,} are"
    lacking = [name for name, steps in known.items() if latest not in steps]
    if not lacking:
        is_here = all(latest in steps for steps in saved.values())
        advice = (
            f"Pass --step {latest}"
            if is_here
            else "Run `moe-fragment collect`, or copy its checkpoints here,"
        )
        return [f"{omitted} left out, although all clusters have saved step {latest:,}. {advice} to get it."]
    ahead = " and ".join(name for name in known if name not in lacking)
    return [
        f"{omitted} left out: cluster {ahead} has saved step {latest:,}, but {' and '.join(lacking)} has not. Repeat "
        f"this command once all clusters have saved the same step. {_recovery_advice(lacking)} Restarting the whole "
        "fleet may roll these steps back (fabric.max_expert_staleness)."
    ]


def _recovery_advice(clusters: Sequence[str]) -> str:
    return (
        f"Let {' and '.join(clusters)} rejoin, or launch with placement.failed_over=[{','.join(clusters)}]."
    )
