"""Finds the steps that compilation or a profiler has slowed down. They say nothing about a run's speed."""

from __future__ import annotations

from collections.abc import Mapping

from moe_fragment.observe.layout import COMPILING, TRACED

WARM_UP_STEPS = 3
"""A process compiles during this many steps. Later, a call that no graph fits runs eagerly."""


def slowed_steps(kind: object, step: int, fields: object) -> range:
    """Return the steps that an event of one cluster has slowed down on all clusters, since they wait for each other."""
    if kind == COMPILING:
        return range(step + 1, step + 1 + WARM_UP_STEPS)
    if kind != TRACED:
        return range(0)
    first_step = fields.get("first_step") if isinstance(fields, Mapping) else None
    first_step = min(first_step, step) if isinstance(first_step, int) else step
    return range(first_step, step + 2)  # In the next step, the other clusters wait for the export.
