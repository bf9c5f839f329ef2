"""Who gets how many sequences and experts: batches by expected step time, experts by speed or memory."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

from moe_fragment.settings.recipe import split_batch


def split(
    total: int, weights: Sequence[float], quanta: Sequence[int] | None = None, *, least: int = 0
) -> tuple[int, ...]:
    """``total`` things in proportion to ``weights``, largest remainder first.

    Args:
        total: 0 or more.
        weights: 0 or more, not all 0.
        quanta: multiples to prefer; what is left over when all have multiples of theirs goes one by one.
        least: for each, taken from who has most; ``total`` is enough for it.
    """
    counts = list(split_batch(total, weights) if quanta is None else _multiples(total, weights, quanta))
    while min(counts) < least:
        counts[counts.index(max(counts))] -= 1
        counts[counts.index(min(counts))] += 1
    return tuple(counts)


def _multiples(total: int, weights: Sequence[float], quanta: Sequence[int]) -> list[int]:
    exact = [total * weight / sum(weights) for weight in weights]
    counts = [int(part // quantum) * quantum for part, quantum in zip(exact, quanta, strict=True)]
    order = sorted(range(len(weights)), key=lambda index: (counts[index] - exact[index]) / quanta[index])
    for index in order:
        if quanta[index] <= total - sum(counts) and exact[index] - counts[index] > 0:
            counts[index] += quanta[index]
    for index in itertools.islice(itertools.cycle(order), total - sum(counts)):
        counts[index] += 1
    return counts


def split_experts(experts: int, weights: Sequence[float], replicated: float) -> tuple[tuple[int, ...], int]:
    """A point on the line from all pinned to all replicated: (pinned per cluster, replicated).

    Args:
        experts: per layer.
        weights: of clusters, for the pinned ones.
        replicated: share of experts that every cluster holds, 0 to 1.
    """
    everywhere = round(experts * replicated)
    if len(weights) == 1:
        return (experts,), 0
    return split(experts - everywhere, weights), everywhere
