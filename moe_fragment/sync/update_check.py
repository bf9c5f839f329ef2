"""Decides from norms alone which clusters' updates are implausible.

An update is implausible if its norm exceeds all of these:

* Ten times the lower median of the clusters' norms. With two clusters, that is the smaller norm.
* Ten times the largest recently accepted norm, scaled up if the learning rate or the interval has grown since.
* Eight times the update's *reach*: the norm that results if every step moves every weight by the learning rate. Adam
  and Muon stay below this limit, whatever the data.

With neither a peer nor a history, only norms beyond `MAX_MAGNITUDE` are implausible. Each cluster sends its history's
limit with its norms, so the verdict depends only on the vote, and is the same on all clusters.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any

import torch

from moe_fragment.fabric import Fabric
from moe_fragment.sync.magnitude import MAX_MAGNITUDE

MAX_GROWTH = 10.0
MAX_REACH = 8.0
"""With betas of 0.9 and 0.999, a step of Adam is at most 7.3 times the learning rate."""
_RECENT_UPDATES = 10
_NOT_FINITE = 1e150
"""Stands for a norm that is NaN or infinite. It exceeds that of any fp32 vector, and its square is finite."""
_ROUNDING = 1e-6
"""The relative difference between two clusters' norms of one vector, which they sum in different orders."""


class Fault(IntEnum):
    """Why a cluster's update is left out. A higher value takes precedence."""

    NONE = 0
    GRADIENTS = 1
    """The cluster's gradients have not been finite for several steps, unlike those of a peer."""
    UPDATE = 2
    """The cluster's update is implausible or not finite."""
    WEIGHT = 3
    """A weight was corrupted in memory, and other clusters have a replica of it."""
    STATE = 4
    """Frozen weights, unreplicated experts or the global weights are corrupt, so the cluster must load them again."""


_REASONS = {
    Fault.GRADIENTS: "its gradients are not finite or implausibly large",
    Fault.UPDATE: "its update is implausible",
    Fault.WEIGHT: "one of its weights was corrupted in memory",
    Fault.STATE: "its frozen weights, unreplicated experts or global weights are corrupt",
}


@dataclass(frozen=True)
class Exclusion:
    """A cluster whose work is left out.

    Attributes:
        earlier: how often the cluster has recently been left out before.
        detail: the evidence, if there is more to say than `fault`.
    """

    cluster: int
    fault: Fault
    earlier: int = 0
    detail: str = ""

    @property
    def reason(self) -> str:
        """A clause that says what is wrong with the cluster."""
        return self.detail or _REASONS[self.fault]


@dataclass(frozen=True)
class UpdateNorms:
    """What one cluster reports about its update of one fragment.

    Attributes:
        square: the squared L2 norm of the update.
        weights_square: the squared L2 norm of the global weights.
        reach: see the module's description; 0 if the learning rate is unknown.
        recent: the result of `UpdateHistory.expected`.
    """

    square: float = 0.0
    weights_square: float = 0.0
    reach: float = 0.0
    recent: float = 0.0

    @property
    def norm(self) -> float:
        """The L2 norm of the update."""
        return math.sqrt(self.square)

    @property
    def weights_norm(self) -> float:
        """The L2 norm of the global weights."""
        return math.sqrt(self.weights_square)


@dataclass
class UpdateHistory:
    """The recent updates of one fragment, and the learning rates of the update that is being trained."""

    rate_sum: float = 0.0
    """The sum of the learning rates since this cluster's last update was taken."""
    accepted: list[list[float]] = field(default_factory=list)
    """The largest norm of each recent outer step, with its reach."""

    def measure(self, fabric: Fabric, squares: Sequence[float], size: int) -> UpdateNorms:
        """Return the norms of the cluster's update. Collective over the cluster.

        `squares` holds the squared norms of this rank's `size` elements of the update and of the global weights.
        """
        sums = torch.tensor([*squares, size * self.rate_sum**2], dtype=torch.float64)
        sums = fabric.cluster_sum(sums).nan_to_num(_NOT_FINITE**2, posinf=_NOT_FINITE**2)
        square, weights_square, reach_square = sums.tolist()
        reach = math.sqrt(reach_square)
        return UpdateNorms(square, weights_square, reach, self.expected(reach))

    def expected(self, reach: float) -> float:
        """Return the largest norm that the recent updates suggest for an update with `reach`, or 0 without any."""
        return max((norm * max(1.0, reach / then) for norm, then in self.accepted), default=0.0)

    def accept(self, updates: Collection[UpdateNorms]) -> None:
        """Record the updates that have passed the check in one outer step."""
        largest = max(updates, key=lambda update: update.square, default=UpdateNorms())
        if largest.square and largest.reach:
            self.accepted = [*self.accepted, [largest.norm, largest.reach]][-_RECENT_UPDATES:]

    def metadata(self) -> dict[str, Any]:
        """Return the fields for a checkpoint."""
        return {"rate_sum": self.rate_sum, "accepted": [*self.accepted]}

    @staticmethod
    def restore(metadata: Mapping[str, Any]) -> UpdateHistory:
        """Read the result of `metadata`. Checkpoints of earlier releases lack its keys."""
        return UpdateHistory(metadata.get("rate_sum", 0.0), [*metadata.get("accepted", ())])


def norm_limit(update: UpdateNorms, trained: Sequence[UpdateNorms]) -> float:
    """Return the largest plausible norm of `update`. `trained` holds the updates of all clusters that have trained."""
    evidence = max((each.recent for each in (update, *trained)), default=0.0)
    if len(trained) > 1:
        evidence = max(evidence, statistics.median_low(each.norm for each in trained))
    if not evidence or not update.reach:
        return MAX_MAGNITUDE
    return min(MAX_MAGNITUDE, max(MAX_GROWTH * evidence, MAX_REACH * update.reach))


def check_updates(updates: Mapping[int, UpdateNorms], trained: Collection[int]) -> list[Exclusion]:
    """Return the clusters whose update of one fragment is implausible, or whose global weights are corrupt.

    Args:
        updates: the report of each cluster that holds the fragment, by index.
        trained: the clusters that have trained since the fragment's last outer step.
    """
    peers = [update for cluster, update in updates.items() if cluster in trained]
    limits = {cluster: norm_limit(update, peers) for cluster, update in updates.items()}
    plausible = [update for cluster, update in updates.items() if update.norm <= limits[cluster]]
    agreed_norm = min((update.weights_norm for update in plausible), default=None)
    exclusions = []
    for cluster, update in updates.items():
        limit = limits[cluster]
        if _has_corrupt_weights(update, limit, agreed_norm):
            exclusions.append(Exclusion(cluster, Fault.STATE, detail="its global weights are corrupt"))
        elif update.norm >= _NOT_FINITE / 2:
            exclusions.append(Exclusion(cluster, Fault.UPDATE, detail="its update is not finite"))
        elif update.norm > limit:
            detail = f"its update has a norm of {update.norm:.3g}, and at most {limit:.3g} is plausible"
            exclusions.append(Exclusion(cluster, Fault.UPDATE, detail=detail))
    return exclusions


def _has_corrupt_weights(update: UpdateNorms, limit: float, agreed_norm: float | None) -> bool:
    if update.weights_norm > MAX_MAGNITUDE:
        return True
    if agreed_norm is None:
        return False
    excess = update.weights_norm - agreed_norm
    if abs(excess) <= _ROUNDING * agreed_norm:
        return False
    # Corrupt outer momentum moves the global and the local weights alike, so the update does not show it.
    return update.norm > limit or excess > limit
