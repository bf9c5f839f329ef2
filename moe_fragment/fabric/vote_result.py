"""The result of the commit vote that ends a step."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

OK = 2
"""The outcome of a step that is committed."""
SKIPPED = 1
"""The outcome of a step that is skipped, for example because of non-finite values."""
FAILED = 0
"""The outcome of a step that is discarded and retried."""
OVERFLOW = SKIPPED
"""A backward-compatible alias of `SKIPPED`."""


@dataclass(frozen=True)
class VoteResult[B]:
    """The fleet's decision on whether to commit a step: the worst outcome reported by any cluster."""

    outcome: int
    values_CV: list[list[float]]
    """The numbers in each cluster's ballot; zeros for an absent or unreachable cluster."""
    present: tuple[int, ...] = (0,)
    """The indices of the clusters that voted. Identical on all of them, even if one has since been lost."""
    ballots: Mapping[int, B] = field(default_factory=dict, compare=False)
    """The ballot of each cluster in `present`. If the votes could not be exchanged, all their numbers are 0."""
