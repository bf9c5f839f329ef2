"""Formats a result that was measured once per seed."""

from __future__ import annotations

from collections.abc import Collection

from moe_fragment.observe.task_results import Estimate

MIN_SEEDS_FOR_INTERVAL = 3
"""With two seeds, a 95 % interval is 13 times as wide as their difference, and says less than the two values."""


def format_seeds(values: Collection[float], spec: str) -> str:
    """Return the mean with its 95 % interval, or the values themselves if they are too few for an interval."""
    if len(values) < MIN_SEEDS_FOR_INTERVAL:
        return ", ".join(format(value, spec) for value in values)
    return format(Estimate.of(values), spec)
