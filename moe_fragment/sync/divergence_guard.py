"""Measures the divergence between replicas before each outer step, and limits it.

Replicas that train independently for too long reach different loss basins, and their average is worse than either.
Above one threshold the guard warns and shortens the sync interval. Above a second it skips the outer step, and training
continues from the local weights.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass


@dataclass(frozen=True)
class Divergence:
    """The divergence between replicas at the end of a sync interval.

    Attributes:
        distance: the RMS distance of the replicas from their mean, relative to the norm of the global weights.
        cosine: the norm-weighted mean cosine similarity between the pseudo-gradients of two clusters.
    """

    distance: float
    cosine: float

    @staticmethod
    def of(
        weights: Mapping[int, float], squares: Sequence[float], mean_square: float, outer_square: float
    ) -> Divergence:
        """Compute how far the clusters' weights have diverged, from squared norms alone.

        Args:
            weights: each cluster's averaging weight; clusters with weight 0 are ignored.
            squares: the squared norm of each cluster's pseudo-gradient.
            mean_square: the squared norm of the weighted mean pseudo-gradient.
            outer_square: the squared norm of the global weights.
        """
        total = sum(weights.values())
        shares = {cluster: weight / total for cluster, weight in weights.items() if weight}
        spread = sum(share * squares[cluster] for cluster, share in shares.items()) - mean_square
        distance = math.sqrt(max(spread, 0.0) / outer_square) if outer_square else 0.0
        norms = [share * math.sqrt(squares[cluster]) for cluster, share in shares.items()]
        diagonal = sum(norm**2 for norm in norms)
        pairs = sum(norms) ** 2 - diagonal
        cosine = (mean_square - diagonal) / pairs if pairs > 0 else 1.0
        return Divergence(distance, max(-1.0, min(1.0, cosine)))


@dataclass(frozen=True)
class GuardDecision:
    """The guard's decision: the new sync interval, whether to skip the outer step, and an optional warning."""

    every: int
    refuses: bool
    reason: str = ""


@dataclass(frozen=True)
class Guard:
    """Thresholds on the relative distance between replicas.

    Attributes:
        warn: above this distance, warn and halve the sync interval.
        refuse: above this distance, skip the outer step.
        allowance: a multiplier for both thresholds, used for experts, which tolerate more divergence.
    """

    warn: float
    refuse: float
    allowance: float = 1.0

    def judge(self, divergence: Divergence, every: int, shortest: int = 1) -> GuardDecision:
        """Decide whether `divergence` calls for a shorter sync interval or a skipped outer step.

        `every` is the current sync interval in steps. It is never reduced below `shortest`.
        """
        distance, cosine = divergence.distance, divergence.cosine
        if distance <= self.warn * self.allowance:
            return GuardDecision(every, False)
        shorter = min(every, max(shortest, every // 2))
        message = f"replicas diverged by {distance:.3g} of their norm (update cosine {cosine:.2f})"
        rounds = f"the sync interval is now {shorter} steps"
        if distance > self.refuse * self.allowance:
            bound = f"more than {self._bound('refuse')}"
            return GuardDecision(shorter, True, f"{message}, {bound}: the outer step is skipped; {rounds}")
        return GuardDecision(shorter, False, f"{message}, more than {self._bound('warn')}; {rounds}")

    def _bound(self, name: str) -> str:
        bound = getattr(self, name)
        if self.allowance == 1:
            return f"sync.guard.{name} = {bound:g}"
        return f"sync.guard.{name} x sync.guard.experts = {bound:g} x {self.allowance:g}"
