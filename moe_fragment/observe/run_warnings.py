"""The warnings with which commands end: untrained, stale or masked experts, and saved steps that are left out."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from pathlib import Path

from moe_fragment.observe.expert_age import read_events, recovery_advice, stale_expert_warnings
from moe_fragment.observe.layout import GONE, MASKED, RunLogError


def run_warnings(run: Path, step: int | None = None) -> list[str]:
    """Return the warnings about the model at `step`, by default the latest. A missing or damaged log raises nothing.

    The metrics of an uneventful run are not read, so a preempted process can call this before it exits.
    """
    events = [event for log in read_events(run).values() for event in log]
    if not any(event["kind"] in (GONE, MASKED) or "experts_step" in event["fields"] for event in events):
        return []
    from moe_fragment.observe.log_warnings import log_warnings
    from moe_fragment.observe.runlog import RunLog

    with contextlib.suppress(RunLogError, OSError):
        return log_warnings(RunLog(run), step)
    return stale_expert_warnings(run, max(event["step"] for event in events) if step is None else step)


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
        f"this command once all clusters have saved the same step. {recovery_advice(lacking)} Restarting the whole "
        "fleet may roll these steps back (fabric.max_expert_staleness)."
    ]
