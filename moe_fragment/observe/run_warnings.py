"""Warnings that commands print about a run when they finish.

They report experts that missed training steps or that the router could not select. They also report checkpoints that
are newer than the one that the command used.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from pathlib import Path

from moe_fragment.observe.expert_age import read_events, recovery_advice, stale_expert_warnings
from moe_fragment.observe.layout import GONE, MASKED, RunLogError


def run_warnings(run: Path, step: int | None = None) -> list[str]:
    """Return warnings about experts that missed training or were unavailable up to `step`.

    `step` defaults to the latest step. A missing or damaged log does not raise an error.

    The per-step metrics are read only if the event log shows a possible problem. The call is therefore normally fast
    enough for a process that is being preempted.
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
    """Return a warning if any cluster has a checkpoint newer than `step`.

    The warning tells the user how to obtain the newer checkpoint.

    Args:
        run: the run directory. Its logs are used to find checkpoints that were saved on other machines.
        saved: for each cluster, the steps whose checkpoints are available on this machine.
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
