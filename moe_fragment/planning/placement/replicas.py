"""Replicates popular experts where that saves more token traffic than syncing the replicas adds.

Replicas are added greedily, largest saving first. As in training, a token uses the nearest replica.

Shape suffixes: L layers, C clusters, E experts, N tokens, K experts per token.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np

from moe_fragment.planning.placement.routing_traffic import Bools, Floats, Ints, RoutingSample

_SOFTNESS = (0.5, 0.0)
"""Values of `softness` to try. A positive value gives a replica partial credit for a token that must still be sent to
the same remote cluster for another expert; 0 counts only the traffic actually saved."""


@dataclass(frozen=True, kw_only=True)
class CopyCost:
    """The memory and traffic cost of replicating an expert."""

    memory_bytes: Sequence[float]
    """For each cluster, the memory per rank that one more expert needs."""
    sync_bytes: Callable[[int], float]
    """Maps an expert's number of instances to the mean sync bytes per step over all clusters; 0 for one instance."""


def add_replicas(
    layers: Sequence[RoutingSample],
    owners_LE: Sequence[Ints],
    near_CC: Ints,
    *,
    budget_bytes: float,
    row_bytes: float,
    cost: CopyCost,
) -> Bools:
    """Add the expert replicas that save the most traffic, and return the placement as a [layer, cluster, expert] mask.

    Args:
        near_CC: for each cluster, all clusters from nearest to farthest.
        budget_bytes: memory per rank that replicas may use.
        row_bytes: bytes per dispatched token for dispatch, combine and their gradients.
    """
    room_C = [int(budget_bytes // size) for size in cost.memory_bytes]
    pinned_LCE = np.stack([np.arange(len(near_CC))[:, None] == owner_E for owner_E in owners_LE])
    tried = [
        _add_greedily(
            layers,
            pinned_LCE,
            near_CC,
            room_C,
            partial(_replica_savings, row_bytes=row_bytes, cost=cost, softness=s),
        )
        for s in _SOFTNESS
    ]
    return min((pinned_LCE, *tried), key=lambda held_LCE: traffic(layers, held_LCE, near_CC, row_bytes, cost))


def traffic(
    layers: Sequence[RoutingSample], held_LCE: Bools, near_CC: Ints, row_bytes: float, cost: CopyCost
) -> float:
    """Return the cross-cluster bytes per step for dispatching tokens and for syncing expert replicas.

    `held_LCE` is a [layer, cluster, expert] mask of where experts are stored. `near_CC` lists, for each cluster, all
    clusters from nearest to farthest. `row_bytes` is the traffic per dispatched token.
    """
    crossing = sum(
        sample.crossing(serving_clusters(held_CE, near_CC))
        for sample, held_CE in zip(layers, held_LCE, strict=True)
    )
    return float(crossing * row_bytes + replica_sync_bytes(held_LCE, cost))


def replica_sync_bytes(held_LCE: Bools, cost: CopyCost) -> float:
    """Return the bytes per step needed to keep all replicas in sync."""
    return float(sum(cost.sync_bytes(int(copies)) for copies in held_LCE.sum(axis=1).ravel() if copies > 1))


def _add_greedily(
    layers: Sequence[RoutingSample],
    held_LCE: Bools,
    near_CC: Ints,
    room_C: Sequence[int],
    savings: Callable[[RoutingSample, Bools, Ints], Floats],
) -> Bools:
    """Add expert replicas one at a time, always choosing the largest traffic saving.

    `room_C` limits the number of new replicas per cluster. Replicas that save no traffic are not added. The result is
    an updated copy of `held_LCE`, the [layer, cluster, expert] mask of where experts are stored.
    """
    held_LCE, left_C = held_LCE.copy(), [*room_C]
    savings_LEC = np.stack([savings(*layer, near_CC) for layer in zip(layers, held_LCE, strict=True)])
    while True:
        savings_LEC[:, :, [cluster for cluster, left in enumerate(left_C) if not left]] = -np.inf
        layer, expert, cluster = map(int, np.unravel_index(savings_LEC.argmax(), savings_LEC.shape))
        if savings_LEC[layer, expert, cluster] <= 0:
            return held_LCE
        held_LCE[layer, cluster, expert] = True
        left_C[cluster] -= 1
        savings_LEC[layer] = savings(layers[layer], held_LCE[layer], near_CC)


def serving_clusters(held_CE: Bools, near_CC: Ints) -> Ints:
    """Return the nearest cluster that holds each expert, indexed by [source cluster, expert]."""
    return np.stack([near_C[held_CE[near_C].argmax(axis=0)] for near_C in near_CC])


def _replica_savings(
    sample: RoutingSample, held_CE: Bools, near_CC: Ints, *, row_bytes: float, cost: CopyCost, softness: float
) -> Floats:
    """Estimate the traffic saved by replicating each expert on each cluster.

    The result is an [expert, cluster] matrix of bytes per step, net of the cost of syncing the replica. An entry is
    `-inf` if the cluster already holds the expert.

    A token that needs several experts of a remote cluster must still be sent there if only one is replicated. With
    `softness=0`, such a token adds no saving. A larger `softness` counts it as a partial saving.
    """
    served_NK = serving_clusters(held_CE, near_CC)[sample.source_N[:, None], sample.ids_NK]
    count_NC = sample.counts(served_NK)
    source_N1, rows_N1 = sample.source_N[:, None], np.arange(len(served_NK))[:, None]
    distance_CC = np.argsort(near_CC, axis=1)
    leaves_NK = softness ** (count_NC[rows_N1, served_NK] - 1) * (served_NK != source_N1)
    savings_EC = np.empty((sample.experts, sample.clusters))
    for cluster in range(sample.clusters):
        nearer_NK = distance_CC[source_N1, cluster] < distance_CC[source_N1, served_NK]
        arrives_N1 = softness ** count_NC[:, [cluster]] * (source_N1 != cluster)
        saved_NK = nearer_NK * (leaves_NK - arrives_N1) * sample.weight_N[:, None]
        savings_EC[:, cluster] = sample.per_expert(saved_NK) * row_bytes
    sync_costs = np.array([cost.sync_bytes(copies) for copies in range(len(near_CC) + 2)])
    copies_E = held_CE.sum(axis=0)
    savings_EC -= (sync_costs[copies_E + 1] - sync_costs[copies_E])[:, None]
    return np.where(held_CE.T, -np.inf, savings_EC)
