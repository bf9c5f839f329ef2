"""The result of the commit vote that ends a step."""

from __future__ import annotations

from dataclasses import dataclass

OK, OVERFLOW, FAILED = 2, 1, 0
"""Step outcomes: committed, skipped because of non-finite values, or discarded and retried."""


@dataclass(frozen=True)
class VoteResult:
    """The fleet's decision on whether to commit a step: the worst outcome reported by any cluster.

    From best to worst, the outcomes are `OK`, `OVERFLOW` (skip the step) and `FAILED` (retry it).
    """

    outcome: int
    values_CV: list[list[float]]
    """The values that each cluster sent with its vote; zeros for an absent or unreachable cluster."""
    present: tuple[int, ...] = (0,)
    """The indices of the clusters that voted. Identical on all of them, even if one has since been lost."""
