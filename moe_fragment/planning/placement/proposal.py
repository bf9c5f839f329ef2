"""Proposes an expert placement that reduces traffic while preserving expert counts per cluster and load balance.

Half of the recorded steps are used to optimize the placement and the other half to validate it. A layer stays
unchanged unless it saves significant traffic on the held-out steps.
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
"""Only this many recent steps are used, because routing drifts during training."""
_MAX_IMBALANCE = 1.05
"""Allowed load of a cluster relative to its share of the ranks, unless the current imbalance is already higher."""
_MIN_SAVING = 0.01
"""Minimum fraction of a layer's traffic that a new placement must save."""
_MIN_STANDARD_ERRORS = 3.0
"""Minimum traffic saving in standard errors, so that experts are not moved because of sampling noise."""


@dataclass(frozen=True, kw_only=True)
class PlacementTraffic:
    """Token traffic and expert load per step under one placement."""

    placement: Placement
    visits_LCC: Floats
    """Tokens routed per step, indexed by [MoE layer, source cluster, target cluster]."""
    work_LC: Floats
    """(Token, expert) pairs that each cluster computes."""

    @property
    def crossing_LC(self) -> Floats:
        """Tokens sent to other clusters per step, indexed by [MoE layer, source cluster]."""
        return np.asarray(self.visits_LCC.sum(axis=2) - self.visits_LCC.diagonal(axis1=1, axis2=2))

    @property
    def crossing(self) -> float:
        """The number of tokens sent between clusters per step, summed over all MoE layers."""
        return float(self.crossing_LC.sum())


@dataclass(frozen=True, kw_only=True)
class Proposal:
    """A proposed expert placement, compared with the run's current one."""

    now: PlacementTraffic
    proposed: PlacementTraffic
    steps: int
    """Number of recorded steps that were analysed."""
    chosen: bool
    """Whether the log records each token's top-k set. If not, traffic is counted in (token, expert) pairs."""
    row_bytes: float | None
    """Bytes per dispatched token for dispatch, combine and their gradients. None if no token was dispatched."""
    copies: int = 0
    """Number of expert replicas, not counting the first instance of each expert."""
    copies_bytes: float = 0.0
    """Mean cross-cluster bytes per step needed to keep the replicas in sync."""

    def moved(self) -> list[list[int]]:
        """Count the experts that each cluster would newly receive, indexed by [layer][cluster]."""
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
    """Search for a placement with less cross-cluster traffic than the run's current `placement`.

    Args:
        sizes: ranks per cluster, which determine each cluster's fair share of the load.
        near: for each cluster, all clusters from nearest to farthest.
        budget_bytes: memory per rank that expert replicas may use.
        cost: the memory and sync cost of a replica. None disables replication.

    Raises:
        PlacementError: the log is empty or does not match `placement`, or replicas exist but `cost` is None.
    """
    steps = log.step_numbers[log.step_numbers > log.cluster_lists[-1][0]]
    complete = steps[~np.isin(steps, log.absent["step"])]  # Routing is distorted while a cluster is absent.
    steps = (complete if len(complete) else steps)[-_RECENT_STEPS:]
    if not len(steps):
        raise PlacementError(f"{log.paths[0]}: no step was recorded yet; let the run train first")
    if (log.layers, log.experts) != (len(placement.layers), placement.num_experts):
        raise PlacementError(
            f"{log.paths[0]}: the placement has {len(placement.layers)} layers of {placement.num_experts} "
            f"experts, but the log has {log.layers} layers of {log.experts} experts; "
            "use the placement of the same run"
        )
    if cost is None and not placement.is_pinned:
        raise PlacementError(
            f"{log.paths[0]}: this run has expert replicas, so --copies is required. Set it to the memory budget for "
            "replicas on each rank, or to 0B for a placement without replicas"
        )
    near_CC = np.array(near)
    fitted, held_out = (
        [RoutingSample.of(log, layer, part) for layer in range(log.layers)] for part in _split_steps(steps)
    )
    held_LCE = [_held(placement, layer) for layer in placement.layers]
    now = _evaluate(held_out, placement, held_LCE, near_CC)
    fair_C = np.array(sizes) / sum(sizes)
    owners_LE = [
        _optimize_layer(*layer, fair_C)
        for layer in zip(fitted, held_out, map(_owners, held_LCE), strict=True)
    ]
    chosen = all(sample.together for sample in (*fitted, *held_out))
    row_bytes = _row_bytes(log, steps, "remote_rows" if chosen else "remote_pairs")
    best_LCE = np.stack([np.arange(len(sizes))[:, None] == owner_E for owner_E in owners_LE])
    if cost is not None and row_bytes:
        copied_LCE = add_replicas(
            fitted, owners_LE, near_CC, budget_bytes=budget_bytes, row_bytes=row_bytes, cost=cost
        )
        replicated, without = (
            traffic(held_out, held_LCE, near_CC, row_bytes, cost) for held_LCE in (copied_LCE, best_LCE)
        )
        best_LCE = copied_LCE if replicated < without else best_LCE
    proposed = Placement(
        clusters=placement.clusters,
        num_experts=placement.num_experts,
        layers={
            layer: tuple(
                _storage_order(placement.experts_of(layer, cluster), held_E)
                for cluster, held_E in enumerate(held_CE)
            )
            for layer, held_CE in zip(placement.layers, best_LCE, strict=True)
        },
    )
    return Proposal(
        now=now,
        proposed=_evaluate(held_out, proposed, best_LCE, near_CC),
        steps=len(steps),
        chosen=chosen,
        row_bytes=row_bytes,
        copies=int(best_LCE.sum()) - log.layers * log.experts,
        copies_bytes=0.0 if cost is None else replica_sync_bytes(best_LCE, cost),
    )


def _optimize_layer(fitted: RoutingSample, held_out: RoutingSample, owner_E: Ints, fair_C: Floats) -> Ints:
    """Reassign one layer's experts to clusters to reduce traffic, and return each expert's cluster.

    `fitted` and `held_out` are two samples of the router's recorded choices. The new assignment is optimized on
    `fitted`. If it does not save enough traffic on `held_out`, the current assignment `owner_E` is returned. `fair_C`
    is the fraction of the expert computation that each cluster should do.
    """
    shape = len(fair_C), len(owner_E)
    now_CE = np.broadcast_to(owner_E, shape)
    work_C = fitted.work(now_CE)
    limit_C = fair_C * max(_MAX_IMBALANCE * work_C.sum(), float((work_C / fair_C).max()))
    better_E = optimize_owners(fitted, owner_E, limit_C)
    return better_E if _is_better(held_out, now_CE, np.broadcast_to(better_E, shape)) else owner_E


def _is_better(sample: RoutingSample, now_CE: Ints, new_CE: Ints) -> bool:
    """Return whether a new expert placement saves enough cross-cluster traffic on `sample`.

    The relative saving must exceed `_MIN_SAVING` and be statistically significant. `now_CE` and `new_CE` are the
    current and the new placement. Their entry [c, e] is the cluster that runs expert e for tokens from cluster c.
    """
    now_N, new_N = sample.fan_out(now_CE), sample.fan_out(new_CE)
    fewer_N, weight_N = now_N - new_N, sample.weight_N
    chance = np.sqrt((fewer_N**2 * weight_N * sample.grain_N).sum())
    return bool(
        (fewer_N * weight_N).sum()
        > max(_MIN_SAVING * (now_N * weight_N).sum(), _MIN_STANDARD_ERRORS * chance)
    )


def _split_steps(steps: Ints) -> tuple[Ints, Ints]:
    """Split the logged training steps into two sets, taking every other step.

    The first set is used to optimize the expert placement, and the second to validate it. If there is only one step,
    both sets contain it.
    """
    return steps[::2], steps[1::2] if len(steps) > 1 else steps


def _held(placement: Placement, layer: int) -> Bools:
    """Return a [cluster, expert] mask of the experts that each cluster holds in `layer`."""
    held_CE = np.zeros((len(placement.clusters), placement.num_experts), dtype=np.bool_)
    for cluster, experts in enumerate(placement.layers[layer]):
        held_CE[cluster, list(experts)] = True
    return held_CE


def _owners(held_CE: Bools) -> Ints:
    """Choose one owning cluster for each expert, and return the cluster indices.

    `held_CE[c, e]` is True if cluster c has a copy of expert e. If several clusters have a copy, the cluster that owns
    the fewest experts so far is chosen.
    """
    count_C = np.zeros(len(held_CE), dtype=np.int64)
    owner_E = np.zeros(held_CE.shape[1], dtype=np.int64)
    for expert in np.argsort(held_CE.sum(axis=0), kind="stable"):
        holders = np.flatnonzero(held_CE[:, expert])
        owner_E[expert] = holders[count_C[holders].argmin()]
        count_C[owner_E[expert]] += 1
    return owner_E


def _storage_order(before: Sequence[int], held_E: Bools) -> tuple[int, ...]:
    """Return the order in which a cluster stores its experts under a new placement.

    `before` lists the cluster's previous expert ids, and `held_E` is a mask of the experts it will hold. Experts that
    stay on the cluster come first, in their previous order. Newly assigned experts follow.
    """
    kept = [expert for expert in before if held_E[expert]]
    return (*kept, *(expert for expert in np.flatnonzero(held_E).tolist() if expert not in kept))


def _evaluate(
    layers: Sequence[RoutingSample], placement: Placement, held_LCE: Sequence[Bools] | Bools, near_CC: Ints
) -> PlacementTraffic:
    served = [serving_clusters(held_CE, near_CC) for held_CE in held_LCE]
    both = list(zip(layers, served, strict=True))
    return PlacementTraffic(
        placement=placement,
        visits_LCC=np.stack([sample.visits(serving_CE) for sample, serving_CE in both]),
        work_LC=np.stack([sample.work(serving_CE) for sample, serving_CE in both]),
    )


def _row_bytes(log: RunLog, steps: Ints, counted: str) -> float | None:
    """Return the mean round-trip bytes per item sent to another cluster's experts during `steps`.

    `counted` names the log column that counts the items, which are either tokens or (token, expert) pairs. Return None
    if that column is missing or sums to zero.
    """
    of_tokens = [log.channels.index(name) for name in ("dispatch", "combine") if name in log.channels]
    sent = float(log.wan_bytes(steps)[:, :, :, of_tokens, 0].sum())
    recorded = log.steps[log.steps["step"].isin(steps)]
    rows = float(recorded[counted].sum()) if counted in recorded else 0.0
    return sent / rows if rows else None
