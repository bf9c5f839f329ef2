"""Which cluster each expert of a layer lives in: swaps of two experts, for as long as one saves traffic.

Clusters keep their numbers of experts, and so their memory. What a token costs is the number of other clusters that
have any of its experts. By that alone, two experts that act together with two others elsewhere would never meet: the
first of them to move saves nothing. So the search begins with a softer cost, under which the second expert that a token
has in a cluster costs less than the first, but not nothing, and ends with the real one.

Legend: see `routed.py`. Experts e and f change places.
"""

from __future__ import annotations

import numpy as np

from moe_fragment.planning.placement.routing_traffic import Floats, Ints, RoutingSample

_SOFTNESS = (0.8, 0.5, 0.25, 0.0)
"""What each further expert of a token in the same cluster costs, of what the one before does; the last is the truth."""
_EPSILON = 1e-9
"""Part of the cost that a swap has to save: less is rounding."""


def optimize_owners(routed: RoutingSample, home_E: Ints, most_C: Floats) -> Ints:
    """Homes with the least traffic that was found, never more than under those given.

    Args:
        routed: tokens of the layer.
        home_E: where its experts live now.
        most_C: pairs that each cluster may compute, at least what it does now.
    """
    found_E = home_E
    for softness in _SOFTNESS:
        found_E = _descend(routed, found_E, most_C, softness)
    direct_E = _descend(routed, home_E, most_C, 0.0)
    return min((direct_E, found_E), key=lambda homes_E: _cost(routed, homes_E, 0.0))


def _descend(routed: RoutingSample, home_E: Ints, most_C: Floats, softness: float) -> Ints:
    """Swap until no swap helps. Many at once are tried first, which may get in each other's way; then the best one."""
    cost = _cost(routed, home_E, softness)
    while True:
        swaps = _improving_swaps(routed, home_E, most_C, softness, _EPSILON * cost)
        for many in sorted({len(swaps), len(swaps) // 4, min(len(swaps), 1)} - {0}, reverse=True):
            tried_E = home_E.copy()
            for one, other in swaps[:many]:
                tried_E[one], tried_E[other] = home_E[other], home_E[one]
            now = _cost(routed, tried_E, softness)
            if now < cost * (1 - _EPSILON):
                break
        else:
            return home_E
        home_E, cost = tried_E, now


def _cost(routed: RoutingSample, home_E: Ints, softness: float) -> float:
    count_NC, away_NC = _counts_and_costs(routed, home_E[routed.ids_NK])
    return float((away_NC * (1 - softness**count_NC)).sum() / (1 - softness))


def _counts_and_costs(routed: RoutingSample, served_NK: Ints) -> tuple[Ints, Floats]:
    """How many experts a token has in each cluster, and what the first one there costs."""
    away_NC = np.broadcast_to(routed.weight_N[:, None], (len(served_NK), routed.clusters)).copy()
    away_NC[np.arange(len(served_NK)), routed.source_N] = 0.0
    return routed.counts(served_NK), away_NC


def _improving_swaps(
    routed: RoutingSample, home_E: Ints, most_C: Floats, softness: float, least: float
) -> list[tuple[int, int]]:
    """Swaps of different experts that each save something, the best first; together they respect `most_C`."""
    saved_EE = _savings(routed, home_E, softness)
    load_E = routed.load()
    work_C = np.bincount(home_E, load_E, minlength=routed.clusters)
    most_C = np.maximum(most_C, work_C) * (1 + _EPSILON)  # what it is already it may stay
    swaps: list[tuple[int, int]] = []
    taken: set[int] = set()
    ones, others = np.nonzero(np.triu(saved_EE > least))
    for at in np.argsort(-saved_EE[ones, others], kind="stable"):
        one, other = int(ones[at]), int(others[at])
        here, there, more = home_E[one], home_E[other], load_E[other] - load_E[one]
        fits = work_C[here] + more <= most_C[here] and work_C[there] - more <= most_C[there]
        if fits and not taken & {one, other}:
            work_C[here] += more
            work_C[there] -= more
            taken |= {one, other}
            swaps.append((one, other))
    return swaps


def _savings(routed: RoutingSample, home_E: Ints, softness: float) -> Floats:
    """What each swap of two experts saves, [E, E]; nothing where both live in the same cluster.

    An expert that leaves saves what the last one of a token there costs, and adds what one more costs where it goes. A
    token that has both of a pair sees no change, so that what was counted for it is taken back.
    """
    served_NK = home_E[routed.ids_NK]
    count_NC, away_NC = _counts_and_costs(routed, served_NK)
    next_NC = away_NC * softness**count_NC
    rows = np.arange(len(served_NK))[:, None]
    last_NK = away_NC[rows, served_NK] * softness ** (count_NC[rows, served_NK] - 1)
    shape = routed.ids_NK.shape
    joins_EC = np.stack(
        [
            routed.per_expert(np.broadcast_to(next_NC[:, [cluster]], shape))
            for cluster in range(routed.clusters)
        ],
        axis=1,
    )
    goes_EC = routed.per_expert(last_NK)[:, None] - joins_EC
    saved_EE = goes_EC[:, home_E]  # of e where f lives
    undone_NK = last_NK * (1 - softness)
    pairs_NKK = routed.ids_NK[:, :, None] * routed.experts + routed.ids_NK[:, None, :]
    both = np.bincount(
        pairs_NKK.ravel(),
        np.broadcast_to(undone_NK[:, :, None], pairs_NKK.shape).ravel(),
        minlength=routed.experts**2,
    )
    saved_EE = saved_EE - both.reshape(routed.experts, routed.experts)
    saved_EE = saved_EE + saved_EE.T
    return np.where(home_E[:, None] == home_E[None, :], 0.0, saved_EE)
