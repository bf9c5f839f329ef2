"""Warnings that commands print about a run when they finish.

They report dropped clusters, a diverged result, and experts that missed training steps or that the router could not
select.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from moe_fragment.observe.expert_age import read_events, stale_expert_warnings
from moe_fragment.observe.layout import DROPPED, GONE, MASKED, UNHEALTHY_CHECKPOINT, RunLogError


def run_warnings(run: Path, step: int | None = None) -> list[str]:
    """Return warnings about dropped clusters, and experts that missed training or were unavailable, up to `step`.

    `step` defaults to the latest step. A missing or damaged log does not raise an error.

    The per-step metrics are read only if the event log shows a possible problem. The call is therefore normally fast
    enough for a process that is being preempted.
    """
    logs = read_events(run).values()
    events = [event for log in logs for event in log]
    dropped = {
        str(event["fields"].get("cluster")): event["step"]
        for event in events
        if event["kind"] == DROPPED and (step is None or event["step"] <= step)
    }
    warnings = [
        f"Cluster {name} was dropped after step {at:,}, because it kept producing bad updates."
        for name, at in dropped.items()
    ]
    if step is None:
        warnings += _unhealthy_result(logs)
    return warnings + _expert_warnings(run, events, step)


def _unhealthy_result(logs: Iterable[Sequence[Mapping[str, Any]]]) -> list[str]:
    """Return a warning if no cluster has a healthy checkpoint of the step that was saved last."""
    kinds = ("checkpoint", UNHEALTHY_CHECKPOINT)
    saves = [event for log in logs for event in [each for each in log if each["kind"] in kinds][-1:]]
    newest = max(saves, key=lambda event: (event["step"], event["kind"] == "checkpoint"), default=None)
    if newest is None or newest["kind"] != UNHEALTHY_CHECKPOINT:
        return []
    reason = newest["fields"].get("corruption") or newest["fields"].get("divergence")
    return [
        f"Step {newest['step']:,} is not healthy: {reason}. `moe-fragment status` shows the last safe step."
    ]


def _expert_warnings(run: Path, events: Sequence[Mapping[str, Any]], step: int | None) -> list[str]:
    if not any(event["kind"] in (GONE, MASKED) or "experts_step" in event["fields"] for event in events):
        return []
    from moe_fragment.observe.log_warnings import log_warnings
    from moe_fragment.observe.runlog import RunLog

    with contextlib.suppress(RunLogError, OSError):
        return log_warnings(RunLog(run), step)
    return stale_expert_warnings(run, max(event["step"] for event in events) if step is None else step)


def newest_logged_save(run: Path) -> int:
    """Return the newest step that a cluster has logged as saved and has not rolled back, or 0."""
    newest = 0
    for events in read_events(run).values():
        saved = 0
        for event in events:
            if event["kind"] == "resumed":
                saved = min(saved, event["step"])
            elif event["kind"] == "checkpoint":
                saved = event["step"]
        newest = max(newest, saved)
    return newest
