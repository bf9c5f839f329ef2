"""Reduces a layer's cross-cluster traffic by swapping pairs of experts between clusters.

Swaps preserve each cluster's expert count and memory use.

A token is sent once to each remote cluster that holds any of its experts. If two of its experts share a remote cluster,
moving only one of them saves nothing, so a greedy search can get stuck. The search therefore begins by also charging a
reduced cost for each additional expert on the same cluster. It then lowers that charge to zero.

Shape suffixes: N tokens, K experts per token, E experts, C clusters.
"""

from __future__ import annotations

import numpy as np

from moe_fragment.planning.placement.routing_traffic import Floats, Ints, RoutingSample

_SOFTNESS = (0.8, 0.5, 0.25, 0.0)
"""Annealing schedule for `softness`. A token's n-th expert on the same remote cluster costs `softness ** (n - 1)`
dispatches, so 0 gives the true cost of one dispatch per cluster."""
_EPSILON = 1e-9
"""Relative savings below this threshold are treated as rounding error."""


def optimize_owners(sample: RoutingSample, owner_E: Ints, limit_C: Floats) -> Ints:
    """Reassign experts to clusters to reduce cross-cluster traffic, and return each expert's new cluster.

    Args:
        sample: the experts that a sample of tokens selected.
        owner_E: the current cluster of each expert. The result never causes more traffic than this assignment.
        limit_C: the maximum load of each cluster, which must be at least its current load. A cluster's load is the
            number of tokens routed to each of its experts, summed over these experts.
    """
    annealed_E = owner_E
    for softness in _SOFTNESS:
        annealed_E = _descend(sample, annealed_E, limit_C, softness)
    direct_E = _descend(sample, owner_E, limit_C, 0.0)
    return min((direct_E, annealed_E), key=lambda owners_E: _cost(sample, owners_E, 0.0))


def _descend(sample: RoutingSample, owner_E: Ints, limit_C: Floats, softness: float) -> Ints:
    """Swap experts between clusters until no swap lowers the traffic cost, and return each expert's owner.

    Swaps are applied in batches. They can cancel each other's gains, so a batch that does not help is retried with
    fewer swaps, down to the single best one.
    """
    cost = _cost(sample, owner_E, softness)
    while True:
        swaps = _improving_swaps(sample, owner_E, limit_C, softness, _EPSILON * cost)
        for count in sorted({len(swaps), len(swaps) // 4, min(len(swaps), 1)} - {0}, reverse=True):
            tried_E = owner_E.copy()
            for one, other in swaps[:count]:
                tried_E[one], tried_E[other] = owner_E[other], owner_E[one]
            new_cost = _cost(sample, tried_E, softness)
            if new_cost < cost * (1 - _EPSILON):
                break
        else:
            return owner_E
        owner_E, cost = tried_E, new_cost


def _cost(sample: RoutingSample, owner_E: Ints, softness: float) -> float:
    count_NC, remote_NC = _counts_and_costs(sample, owner_E[sample.ids_NK])
    return float((remote_NC * (1 - softness**count_NC)).sum() / (1 - softness))


def _counts_and_costs(sample: RoutingSample, served_NK: Ints) -> tuple[Ints, Floats]:
    """Return how many experts each token uses on each cluster, and the cost of sending the token there.

    Both arrays have shape [tokens, clusters]. The cost is 0 for the token's own cluster. `served_NK[n, k]` is the
    cluster of the k-th expert that token n selected.
    """
    remote_NC = np.broadcast_to(sample.weight_N[:, None], (len(served_NK), sample.clusters)).copy()
    remote_NC[np.arange(len(served_NK)), sample.source_N] = 0.0
    return sample.counts(served_NK), remote_NC


def _improving_swaps(
    sample: RoutingSample, owner_E: Ints, limit_C: Floats, softness: float, least: float
) -> list[tuple[int, int]]:
    """Return pairs of experts that should trade clusters to reduce traffic, largest saving first.

    No expert appears in more than one pair.

    Args:
        owner_E: the current cluster of each expert.
        limit_C: the maximum load of each cluster after the swaps.
        softness: smooths the traffic cost so that the search does not get stuck. A token's first expert on a remote
            cluster costs one transfer. Each further expert there costs `softness` times as much as the previous one.
        least: the saving that a swap must exceed.
    """
    saved_EE = _savings(sample, owner_E, softness)
    load_E = sample.load()
    work_C = np.bincount(owner_E, load_E, minlength=sample.clusters)
    limit_C = np.maximum(limit_C, work_C) * (1 + _EPSILON)  # The current load is always allowed.
    swaps: list[tuple[int, int]] = []
    taken: set[int] = set()
    ones, others = np.nonzero(np.triu(saved_EE > least))
    order = np.argsort(-saved_EE[ones, others], kind="stable")
    for one, other in zip(ones[order].tolist(), others[order].tolist(), strict=True):
        if one in taken or other in taken:
            continue
        source, target, delta = owner_E[one], owner_E[other], load_E[other] - load_E[one]
        fits = work_C[source] + delta <= limit_C[source] and work_C[target] - delta <= limit_C[target]
        if fits:
            work_C[source] += delta
            work_C[target] -= delta
            taken |= {one, other}
            swaps.append((one, other))
    return swaps


def _savings(sample: RoutingSample, owner_E: Ints, softness: float) -> Floats:
    """Return how much cross-cluster traffic each possible swap of two experts would save.

    Entry [i, j] is the saving if experts i and j trade clusters. It is 0 if they are on the same cluster. Tokens that
    select both experts are unaffected by the swap, so they do not count.

    Args:
        owner_E: the cluster of each expert.
        softness: smooths the traffic cost so that the search does not get stuck. A token's first expert on a remote
            cluster costs one transfer. Each further expert there costs `softness` times as much as the previous one.
    """
    served_NK = owner_E[sample.ids_NK]
    count_NC, remote_NC = _counts_and_costs(sample, served_NK)
    next_NC = remote_NC * softness**count_NC
    rows = np.arange(len(served_NK))[:, None]
    last_NK = remote_NC[rows, served_NK] * softness ** (count_NC[rows, served_NK] - 1)
    shape = sample.ids_NK.shape
    joins_EC = np.stack(
        [sample.per_expert(np.broadcast_to(cost_N[:, None], shape)) for cost_N in next_NC.T]
    ).T
    move_EC = sample.per_expert(last_NK)[:, None] - joins_EC
    saved_EE = move_EC[:, owner_E]  # Saving from moving the row's expert to the column's cluster.
    undone_NK = last_NK * (1 - softness)
    pairs_NKK = sample.ids_NK[:, :, None] * sample.experts + sample.ids_NK[:, None, :]
    both = np.bincount(
        pairs_NKK.ravel(),
        np.broadcast_to(undone_NK[:, :, None], pairs_NKK.shape).ravel(),
        minlength=sample.experts**2,
    )
    saved_EE = saved_EE - both.reshape(sample.experts, sample.experts)
    saved_EE = saved_EE + saved_EE.T
    return np.where(owner_E[:, None] == owner_E[None, :], 0.0, saved_EE)
