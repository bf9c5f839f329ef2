"""Copies of busy experts: which of them save more traffic than it takes to keep them equal.

One at a time, the one that saves most; what others then save is counted anew. A cluster's tokens use its own copy, else
the nearest, as they do in training.

Legend: see `routed.py`; L layers.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np

from moe_fragment.planning.placement.routing_traffic import Bools, Floats, Ints, RoutingSample

_SOFTNESS = (0.5, 0.0)
"""See `swaps.py`."""


@dataclass(frozen=True, kw_only=True)
class CopyCost:
    """What copies of an expert take."""

    memory_bytes: Sequence[float]
    """On a rank of each cluster, for one more expert."""
    sync_bytes: Callable[[int], float]
    """That leave all clusters in a step, on average, to keep so many copies equal; 0 for one."""


def add_replicas(
    layers: Sequence[RoutingSample],
    homes_LE: Sequence[Ints],
    near_CC: Ints,
    *,
    budget_bytes: float,
    row_bytes: float,
    cost: CopyCost,
) -> Bools:
    """Which cluster holds which expert, [L, C, E], with the copies that save most.

    Args:
        layers: their tokens.
        homes_LE: where each expert lives.
        near_CC: clusters by distance from each.
        budget_bytes: that copies may take on a rank.
        row_bytes: of a token that crosses, there and back, forward and backward.
        cost: of a copy.
    """
    room_C = [int(budget_bytes // each) for each in cost.memory_bytes]
    none_LCE = np.stack([np.arange(len(near_CC))[:, None] == home_E for home_E in homes_LE])
    tried = [
        _add_greedily(
            layers,
            none_LCE,
            near_CC,
            room_C,
            partial(_replica_savings, row_bytes=row_bytes, cost=cost, softness=s),
        )
        for s in _SOFTNESS
    ]
    return min((none_LCE, *tried), key=lambda held_LCE: traffic(layers, held_LCE, near_CC, row_bytes, cost))


def traffic(
    layers: Sequence[RoutingSample], held_LCE: Bools, near_CC: Ints, row_bytes: float, cost: CopyCost
) -> float:
    """Bytes a step that cross for tokens, and to keep copies equal."""
    crossing = sum(
        routed.crossing(serving_clusters(held_CE, near_CC))
        for routed, held_CE in zip(layers, held_LCE, strict=True)
    )
    return float(crossing * row_bytes + replica_sync_bytes(held_LCE, cost))


def replica_sync_bytes(held_LCE: Bools, cost: CopyCost) -> float:
    """Bytes a step that keep all copies equal."""
    return float(sum(cost.sync_bytes(int(copies)) for copies in held_LCE.sum(axis=1).ravel() if copies > 1))


def _add_greedily(
    layers: Sequence[RoutingSample],
    held_LCE: Bools,
    near_CC: Ints,
    room_C: Sequence[int],
    worth: Callable[[RoutingSample, Bools, Ints], Floats],
) -> Bools:
    """Add copies for as long as there is room for one that is worth it."""
    held_LCE, left_C = held_LCE.copy(), [*room_C]
    worth_LEC = np.stack([worth(*layer, near_CC) for layer in zip(layers, held_LCE, strict=True)])
    while True:
        worth_LEC[:, :, [cluster for cluster, left in enumerate(left_C) if not left]] = -np.inf
        layer, expert, cluster = map(int, np.unravel_index(worth_LEC.argmax(), worth_LEC.shape))
        if worth_LEC[layer, expert, cluster] <= 0:
            return held_LCE
        held_LCE[layer, cluster, expert] = True
        left_C[cluster] -= 1
        worth_LEC[layer] = worth(layers[layer], held_LCE[layer], near_CC)


def serving_clusters(held_CE: Bools, near_CC: Ints) -> Ints:
    """By reading cluster and expert the cluster that serves it: the nearest that holds it."""
    return np.stack([near_C[held_CE[near_C].argmax(axis=0)] for near_C in near_CC])


def _replica_savings(
    routed: RoutingSample, held_CE: Bools, near_CC: Ints, *, row_bytes: float, cost: CopyCost, softness: float
) -> Floats:
    """Bytes a step that a copy of each expert in each cluster would save, [E, C]; none where there is one.

    With `softness` an expert that is not a token's last one there counts too; see `swaps.py`.
    """
    served_NK = serving_clusters(held_CE, near_CC)[routed.source_N[:, None], routed.ids_NK]
    count_NC = routed.counts(served_NK)
    source_N1, rows_N1 = routed.source_N[:, None], np.arange(len(served_NK))[:, None]
    distance_CC = np.argsort(near_CC, axis=1)
    leaves_NK = softness ** (count_NC[rows_N1, served_NK] - 1) * (served_NK != source_N1)
    worth_EC = np.empty((routed.experts, routed.clusters))
    for cluster in range(routed.clusters):
        nearer_NK = distance_CC[source_N1, cluster] < distance_CC[source_N1, served_NK]
        arrives_N1 = softness ** count_NC[:, [cluster]] * (source_N1 != cluster)
        saved_NK = nearer_NK * (leaves_NK - arrives_N1) * routed.weight_N[:, None]
        worth_EC[:, cluster] = routed.per_expert(saved_NK) * row_bytes
    equal = np.array([cost.sync_bytes(copies) for copies in range(len(near_CC) + 2)])
    copies_E = held_CE.sum(axis=0)
    worth_EC -= (equal[copies_E + 1] - equal[copies_E])[:, None]
    return np.where(held_CE.T, -np.inf, worth_EC)
