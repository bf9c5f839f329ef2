"""Divides sequences and experts among clusters in proportion to weights, such as speed or memory."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

from moe_fragment.settings.recipe import split_batch


def split(
    total: int, weights: Sequence[float], quanta: Sequence[int] | None = None, *, least: int = 0
) -> tuple[int, ...]:
    """Divide `total` items in proportion to non-negative `weights`, by the largest-remainder method.

    Args:
        quanta: if given, share `i` is a multiple of `quanta[i]` where possible. Leftover items are assigned singly.
        least: the minimum size of a share. Smaller shares take items from the largest share. `total` must be at least
            `least * len(weights)`.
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
    """Replicate the fraction `replicated` of a layer's experts on all clusters, and divide the rest by `weights`.

    Returns the number of experts exclusive to each cluster, and the number of replicated experts.
    """
    replicas = round(experts * replicated)
    if len(weights) == 1:
        return (experts,), 0
    return split(experts - replicas, weights), replicas
