"""Warnings that commands print about a run when they finish.

They report experts that missed training steps or that the router could not select.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

from moe_fragment.observe.expert_age import read_events, stale_expert_warnings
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
