"""Finds the cluster that is to blame for unusable gradients, if all clusters vote on every step.

A sum of gradients does not show which cluster has spoiled it. Once several steps in a row have been skipped, each
cluster therefore measures its own gradients before they are summed. Healthy steps need no further pass over them.
"""

from __future__ import annotations

import math
from collections import deque

from moe_fragment.sync.cluster_health import ClusterHealth, HealthReport
from moe_fragment.sync.update_check import Fault

_MAX_GROWTH = 1e4
"""A norm may exceed the largest recent one, or 1 if that is more, by this factor. Loss spikes stay far below it."""
_RECENT_STEPS = 100


class GradientCheck:
    """Judges one cluster's gradients. All ranks of the cluster must pass the same values. No method communicates."""

    def __init__(self, health: ClusterHealth) -> None:
        self._health = health
        self._recent: deque[float] = deque(maxlen=_RECENT_STEPS)

    @property
    def is_corrupt(self) -> bool:
        """Whether the cluster's weights are known to be corrupt, so that no cluster may apply its gradients."""
        return self._health.fault >= Fault.WEIGHT

    def is_plausible(self, square: float) -> bool:
        """Return whether a gradient's squared norm is finite, and comparable to those that `accept` has seen."""
        limit = _MAX_GROWTH**2 * max(1.0, *self._recent) if self._recent else math.inf
        return square < limit

    def accept(self, square: float) -> None:
        """Record the squared norm of a summed gradient that was applied."""
        self._recent.append(square)

    def report(self, terms: float, loss: float, own_square: float) -> HealthReport:
        """Return what this cluster reports about itself. `own_square` counts only while the cluster is suspect."""
        fault = Fault.NONE
        if self.is_corrupt:
            fault = self._health.fault
        elif self._health.is_suspect and not (math.isfinite(loss) and self.is_plausible(own_square)):
            fault = Fault.GRADIENTS
        return HealthReport(terms, fault, self._health.earlier)
