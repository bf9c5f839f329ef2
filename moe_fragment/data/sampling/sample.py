"""Evenly spaced samples of rows, and how the samples of several files combine."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from moe_fragment.data.spacing import spread


class RowSample(NamedTuple):
    """Some rows of a dataset, in the dataset's order."""

    rows: list[tuple[str, Any]]
    """Each row with its location, such as "chats.jsonl line 3"."""
    total: float | None
    """The number of rows in the dataset, or an estimate. None if it is unknown."""


class Excerpt(NamedTuple):
    """The beginning of a long document, which is `scale` times as long."""

    text: str
    scale: float


def mix[T](groups: Sequence[Sequence[T]], weights: Sequence[float], limit: int) -> list[T]:
    """Return up to `limit` items, taken from the groups in proportion to `weights`. A small group repeats its items."""
    weighted = [(group, weight) for group, weight in zip(groups, weights, strict=True) if group and weight]
    count = min(limit, sum(len(group) for group, _ in weighted))
    total_weight = sum(weight for _, weight in weighted)
    chosen: list[T] = []
    reached = 0.0
    for group, weight in weighted:
        reached += weight
        repeats, rest = divmod(round(count * reached / total_weight) - len(chosen), len(group))
        chosen += [*group] * repeats + spread(group, rest)
    return chosen


def concatenate(samples: Sequence[RowSample], limit: int, scale: float = 1.0) -> RowSample:
    """Combine the samples of consecutive parts of a dataset, which is `scale` times as large as these parts."""
    groups = [sample.rows for sample in samples]
    totals = [sample.total for sample in samples if sample.total is not None]
    if len(totals) < len(samples):
        return RowSample(mix(groups, [len(group) for group in groups], limit), None)
    return RowSample(mix(groups, totals, limit), scale * sum(totals))
