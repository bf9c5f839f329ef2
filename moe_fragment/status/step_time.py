"""Averages the parts of a cluster's recent steps."""

from __future__ import annotations

from collections import Counter
from statistics import fmean
from typing import Any

from moe_fragment.observe.step_time import PARTS, split_step
from moe_fragment.status.cluster import ClusterTail, Row

_SLOW_FIRST_STEPS = 3
"""The first steps of a process compile and allocate memory, so they are left out."""
_LONGEST_S = 1e9


def describe_step_time(log: ClusterTail) -> dict[str, Any] | None:
    """Return one cluster's entry in the key `step_time` of `fleet_status`, or None if it has logged no step time."""
    timed = [
        times for times in map(_times, log.rows.values()) if times.get("step_s") and "compute_s" in times
    ]
    started = [times for times in timed if times["step"] > log.resumed_step] or timed
    rows = started[-max(1, len(started) - _SLOW_FIRST_STEPS) :]
    rows = [row for row in rows if not log.is_slowed(int(row["step"]))] or rows
    if not rows:
        return None
    totals: Counter[str] = Counter()
    for row in rows:
        totals.update(split_step(row))
    gaps_s = [log.gaps_s[step] for row in rows if (step := int(row["step"])) in log.gaps_s]
    return {
        "steps": len(rows),
        "step_s": fmean(row["step_s"] for row in rows),
        "parts": {key: totals[key] / len(rows) for key in PARTS.values() if key in totals},
        "between_steps_s": fmean(gaps_s) if gaps_s else None,
    }


def _times(row: Row) -> dict[str, float]:
    """Return the step's number and times, without the values that a damaged log may hold."""
    values = {key: row.get(key) for key in ("step_s", *PARTS.values())}
    times = {
        key: value
        for key, value in values.items()
        if isinstance(value, int | float) and 0 <= value < _LONGEST_S
    }
    return {"step": row["step"], **times}
