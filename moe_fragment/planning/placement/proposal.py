"""A placement for a run that goes on: less traffic, as many experts on each cluster, work no less even.

Half of the steps say where experts should live, the other half how much traffic that saves. A layer in which it saves
next to nothing there stays as it is: what fits only the tokens that were looked at is not worth a move.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from moe_fragment.observe.runlog import RunLog
from moe_fragment.placement import Placement, PlacementError
from moe_fragment.planning.placement.replicas import (
    CopyCost,
    add_replicas,
    replica_sync_bytes,
    serving_clusters,
    traffic,
)
from moe_fragment.planning.placement.routing_traffic import Bools, Floats, Ints, RoutingSample
from moe_fragment.planning.placement.swaps import optimize_owners

_RECENT_STEPS = 1000
"""Steps that count: routers change."""
_MAX_IMBALANCE = 1.05
"""Work of a cluster in a layer, over its share by ranks, that is fine; more only where the busiest has more already."""
_MIN_SAVING = 0.01
"""Part of a layer's traffic that a move has to save."""
_MIN_STANDARD_ERRORS = 3.0
"""And how many standard errors."""


@dataclass(frozen=True, kw_only=True)
class PlacementTraffic:
    """What a placement does in a step."""

    placement: Placement
    visits_LCC: Floats
    """Visits of tokens from cluster to cluster, by MoE layer."""
    work_LC: Floats
    """(Token, expert) pairs that each cluster computes."""

    @property
    def crossing_LC(self) -> Floats:
        """How many of each cluster's are to others."""
        return np.asarray(self.visits_LCC.sum(axis=2) - self.visits_LCC.diagonal(axis1=1, axis2=2))

    @property
    def crossing(self) -> float:
        """How many cross, over all layers."""
        return float(self.crossing_LC.sum())


@dataclass(frozen=True, kw_only=True)
class Proposal:
    """A placement beside the one that a run has."""

    now: PlacementTraffic
    proposed: PlacementTraffic
    steps: int
    """How many of them it is made of."""
    chosen: bool
    """Whether the log says what tokens chose together. Otherwise each pair of a token and an expert counts as one."""
    row_bytes: float | None
    """Of a token that crosses, there and back, forward and backward; None if none ever did."""
    copies: int = 0
    """How many there are besides one of each expert."""
    copies_bytes: float = 0.0
    """That cross in a step, on average, to keep them equal."""

    def moved(self) -> list[list[int]]:
        """How many experts each cluster gets that it does not have, [L][C]."""
        both = zip(self.now.placement.layers.values(), self.proposed.placement.layers.values(), strict=True)
        return [[len({*then} - {*before}) for before, then in zip(*layer, strict=True)] for layer in both]


def propose(
    log: RunLog,
    placement: Placement,
    *,
    sizes: Sequence[int],
    near: Sequence[Sequence[int]],
    budget_bytes: float = 0.0,
    cost: CopyCost | None = None,
) -> Proposal:
    """Look for a better placement.

    Args:
        log: of all clusters of a run.
        placement: what the run has now.
        sizes: ranks of each cluster, by which work is shared.
        near: clusters by distance from each.
        budget_bytes: that copies of experts may take on a rank.
        cost: of copies; None if nobody asks for any.

    Raises:
        PlacementError: the log is not that of the placement, or has no step; or there are copies already, and nobody
            says what they may take.
    """
    steps = log.step_numbers
    whole = steps[~np.isin(steps, log.absent["step"])]  # without a cluster tokens choose among what is left
    steps = (whole if len(whole) else steps)[-_RECENT_STEPS:]
    if not len(steps):
        raise PlacementError(
            f"{log.paths[0]}: no step was recorded yet, so that nothing is known of its tokens"
        )
    if (log.layers, log.experts) != (len(placement.layers), placement.num_experts):
        raise PlacementError(
            f"{log.paths[0]}: its placement has {len(placement.layers)} layers of {placement.num_experts} experts, its "
            f"log {log.layers} of {log.experts}"
        )
    if cost is None and not placement.is_pinned:
        raise PlacementError(
            f"{log.paths[0]}: some experts have copies; say what memory of a rank copies may take (--copies, 0 B for "
            f"none)"
        )
    near_CC = np.array(near)
    seen, judged = (
        [RoutingSample.of(log, layer, part) for layer in range(log.layers)] for part in _split_steps(steps)
    )
    held_LCE = [_held(placement, layer) for layer in placement.layers]
    now = _evaluate(judged, placement, held_LCE, near_CC)
    fair_C = np.array(sizes) / sum(sizes)
    homes_LE = [
        _optimize_layer(*layer, fair_C) for layer in zip(seen, judged, map(_owners, held_LCE), strict=True)
    ]
    chosen = all(routed.together for routed in (*seen, *judged))
    row_bytes = _row_bytes(log, steps, "remote_rows" if chosen else "remote_pairs")
    found_LCE = np.stack([np.arange(len(sizes))[:, None] == home_E for home_E in homes_LE])
    if cost is not None and row_bytes:
        copied_LCE = add_replicas(
            seen, homes_LE, near_CC, budget_bytes=budget_bytes, row_bytes=row_bytes, cost=cost
        )
        with_them, without = (
            traffic(judged, held_LCE, near_CC, row_bytes, cost) for held_LCE in (copied_LCE, found_LCE)
        )
        found_LCE = copied_LCE if with_them < without else found_LCE
    proposed = Placement(
        clusters=placement.clusters,
        num_experts=placement.num_experts,
        layers={
            layer: tuple(
                _storage_order(placement.experts_of(layer, cluster), held_E)
                for cluster, held_E in enumerate(held_CE)
            )
            for layer, held_CE in zip(placement.layers, found_LCE, strict=True)
        },
    )
    return Proposal(
        now=now,
        proposed=_evaluate(judged, proposed, found_LCE, near_CC),
        steps=len(steps),
        chosen=chosen,
        row_bytes=row_bytes,
        copies=int(found_LCE.sum()) - log.layers * log.experts,
        copies_bytes=0.0 if cost is None else replica_sync_bytes(found_LCE, cost),
    )


def _optimize_layer(seen: RoutingSample, judged: RoutingSample, home_E: Ints, fair_C: Floats) -> Ints:
    """Where the experts of a layer should live by what was `seen`; as now if that does not hold for the rest."""
    shape = len(fair_C), len(home_E)
    now_CE = np.broadcast_to(home_E, shape)
    work_C = seen.work(now_CE)
    most_C = fair_C * max(_MAX_IMBALANCE * work_C.sum(), float((work_C / fair_C).max()))
    better_E = optimize_owners(seen, home_E, most_C)
    return better_E if _is_better(judged, now_CE, np.broadcast_to(better_E, shape)) else home_E


def _is_better(routed: RoutingSample, now_CE: Ints, then_CE: Ints) -> bool:
    """Whether it saves enough, and more than it could by chance."""
    now_N, then_N = routed.trips(now_CE), routed.trips(then_CE)
    fewer_N, weight_N = now_N - then_N, routed.weight_N
    chance = np.sqrt((fewer_N**2 * weight_N * routed.grain_N).sum())
    return bool(
        (fewer_N * weight_N).sum()
        > max(_MIN_SAVING * (now_N * weight_N).sum(), _MIN_STANDARD_ERRORS * chance)
    )


def _split_steps(steps: Ints) -> tuple[Ints, Ints]:
    """Every other step, and the rest; of a single one both have it."""
    return steps[::2], steps[1::2] if len(steps) > 1 else steps


def _held(placement: Placement, layer: int) -> Bools:
    """Which cluster holds which expert of a layer, [C, E]."""
    held_CE = np.zeros((len(placement.clusters), placement.num_experts), dtype=np.bool_)
    for cluster, experts in enumerate(placement.layers[layer]):
        held_CE[cluster, list(experts)] = True
    return held_CE


def _owners(held_CE: Bools) -> Ints:
    """One holder of each expert; of several the one that is home to fewest."""
    count_C = np.zeros(len(held_CE), dtype=np.int64)
    home_E = np.zeros(held_CE.shape[1], dtype=np.int64)
    for expert in np.argsort(held_CE.sum(axis=0), kind="stable"):
        holders = np.flatnonzero(held_CE[:, expert])
        home_E[expert] = holders[count_C[holders].argmin()]
        count_C[home_E[expert]] += 1
    return home_E


def _storage_order(before: Sequence[int], held_E: Bools) -> tuple[int, ...]:
    """Experts of a cluster in the order in which it packs them: those that it keeps first, as they are."""
    kept = [expert for expert in before if held_E[expert]]
    return (*kept, *(expert for expert in np.flatnonzero(held_E).tolist() if expert not in kept))


def _evaluate(
    layers: Sequence[RoutingSample], placement: Placement, held_LCE: Sequence[Bools] | Bools, near_CC: Ints
) -> PlacementTraffic:
    served = [serving_clusters(held_CE, near_CC) for held_CE in held_LCE]
    both = list(zip(layers, served, strict=True))
    return PlacementTraffic(
        placement=placement,
        visits_LCC=np.stack([routed.visits(serving_CE) for routed, serving_CE in both]),
        work_LC=np.stack([routed.work(serving_CE) for routed, serving_CE in both]),
    )


def _row_bytes(log: RunLog, steps: Ints, counted: str) -> float | None:
    """Bytes of a token that crosses, or of what else is `counted`, as the run has sent them."""
    of_tokens = [log.channels.index(name) for name in ("dispatch", "combine") if name in log.channels]
    sent = float(log.wan_bytes(steps)[:, :, :, of_tokens, 0].sum())
    recorded = log.steps[log.steps["step"].isin(steps)]
    rows = float(recorded[counted].sum()) if counted in recorded else 0.0
    return sent / rows if rows else None
