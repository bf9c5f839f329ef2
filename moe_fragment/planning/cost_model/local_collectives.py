"""Seconds of what a cluster's own ranks exchange in a step: ZeRO, the pipeline, experts spread over ranks.

What DeepSpeed 0.19 sends with the package's configurations. All of it runs over two tiers, between the ranks of a
machine and between machines; collectives cost their bytes and a fixed latency (`all_reduce.py`). Not here: ranks that
wait for each other, machines that a stage fills in part only.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.activations import ITEM_BYTES
from moe_fragment.planning.cost_model.all_reduce import FABRIC_LATENCY_S, hierarchical_time
from moe_fragment.planning.cost_model.model_state import GRADIENT_BYTES
from moe_fragment.planning.cost_model.parameters import count, count_overlappable
from moe_fragment.planning.fleet import Site
from moe_fragment.planning.job import Job
from moe_fragment.planning.layout import (
    check_experts,
    dispatched_tokens,
    hit_probability,
    micro_batch_tokens,
    stage_ranks,
    trainable_stages,
)
from moe_fragment.schema import FieldError

ZERO3_EXPOSED = 0.25
"""Share of ZeRO-3's collectives that compute does not hide, where there is enough of it. An assumption, not fitted:
DeepSpeed overlaps them by default (`overlap_comm`), gathering ahead, but not the first layer's."""


@dataclass(frozen=True, kw_only=True)
class LocalTimes:
    """Seconds in one cluster, of the stage that takes longest."""

    reduce_s: float
    """Reductions of gradients, per step."""
    gather_s: float
    """Gathers of parameters, per step."""
    exposed_share: float
    """The part of these that compute never hides: 1 up to ZeRO-2, whose ``overlap_comm`` is off by default."""
    stage_s: float
    """Hidden vectors of one micro-batch from a stage to the next, and so their gradients; 0 without a pipeline."""
    fetched_s: float
    """Weights of experts fetched from other clusters to all ranks, and their gradients summed, per step; 0 where none
    are fetched. Nothing hides it."""
    experts_s: float
    """Seconds to a cluster's ranks that hold the experts and back, per layer with experts and forward; as long in
    backward."""

    def exposed_s(self, compute_s: float) -> float:
        """Seconds that ``reduce_s``, ``gather_s`` and ``fetched_s`` add to a step with ``compute_s`` of forward and
        backward."""
        whole = self.reduce_s + self.gather_s
        return max(self.exposed_share * whole, whole - compute_s) + self.fetched_s


def local_collectives(
    job: Job,
    site: Site,
    candidate: Candidate,
    *,
    experts_held: int,
    cluster: int,
    zero3_exposed: float = ZERO3_EXPOSED,
) -> LocalTimes:
    """Seconds of a cluster's own collectives.

    * ZeRO-0 reduces gradients in the weights' format, once. ZeRO-1 reduces fp32 gradients once, with an all-reduce,
      and gathers weights; ZeRO-2 reduces after every micro-batch.
    * ZeRO-3 gathers every layer for forward and for backward and scatters its gradient, in every micro-batch. What
      stays gathered (``stage3_max_reuse_distance``) is not taken off.
    * Gradients that leave early are reduced once more.
    * Experts' weights that were fetched from other clusters go to every rank as under ZeRO-3.

    Args:
        job: model and number format.
        site: the cluster, with rates per rank and direction.
        candidate: how it trains.
        experts_held: experts per layer of this cluster.
        cluster: its number.
        zero3_exposed: see `ZERO3_EXPOSED`.

    Raises:
        FieldError: numbers that do not fit each other, rates that are not above 0.
    """
    shape, counts, item = job.model, count(job.model), ITEM_BYTES[job.dtype]
    width = stage_ranks(site, candidate)
    tokens = micro_batch_tokens(job, site, candidate, cluster)
    check_experts(shape, candidate, experts_held, cluster)
    if not 0 <= zero3_exposed <= 1:
        raise FieldError("zero3_exposed", f"expected 0 to 1, got {zero3_exposed}")
    if not site.ranks_per_node >= 1:
        raise FieldError("ranks_per_node", f"expected at least 1 for {site.name}, got {site.ranks_per_node}")
    for field, rate in (
        ("node_bytes_per_s", site.node_bytes_per_s),
        ("local_bytes_per_s", site.local_bytes_per_s),
    ):
        if not rate > 0:
            raise FieldError(field, f"expected more than 0 for {site.name}, got {rate}")
    shared = 0 if candidate.local_parallel else experts_held
    fetches = candidate.exchange == "weights" and len(candidate.batches) > 1
    elsewhere = shape.num_experts - experts_held if fetches else 0
    reduce_s = gather_s = fetched_s = 0.0
    for stage, trained in trainable_stages(shape, candidate, cluster):
        parts, trained_parts = (
            (
                (stage.dense, each.one_dense_layer),
                (stage.sparse, each.one_sparse_layer + shared * each.one_expert),
                (1, stage.end_parameters(each, tied=not counts.head)),
            )
            for each in (counts, trained)
        )
        if elsewhere:
            one = _all_reduce(site, width, item * elsewhere * counts.one_expert)
            times_each = stage.sparse * candidate.micro_batches / candidate.exchange_every
            # Gathered for each forward, then reduced: half an all-reduce each.
            fetched_s = max(fetched_s, (2 + candidate.recomputes(job)) / 2 * times_each * one)
        times = _zero(candidate, site, width, parts, trained_parts, item)
        if sum(times) > reduce_s + gather_s:
            reduce_s, gather_s = times
    if candidate.early:
        reduce_s += _all_reduce(site, width, GRADIENT_BYTES * count_overlappable(shape))
    far = site.ranks > site.ranks_per_node
    hop = tokens * shape.hidden_size * item / (site.local_bytes_per_s if far else site.node_bytes_per_s)
    return LocalTimes(
        reduce_s=reduce_s,
        gather_s=gather_s,
        exposed_share=zero3_exposed if candidate.zero == 3 else 1.0,
        fetched_s=fetched_s,
        stage_s=hop + (site.local_one_way_s if far else 0.0) if candidate.stages > 1 else 0.0,
        experts_s=_experts(job, site, candidate, experts_held, cluster) if candidate.local_parallel else 0.0,
    )


def _zero(
    candidate: Candidate,
    site: Site,
    width: int,
    parts: Sequence[tuple[int, float]],
    trained_parts: Sequence[tuple[int, float]],
    item: int,
) -> tuple[float, float]:
    """Seconds of reductions and of gathers per step, of a stage with ``parts``: so many modules of so many
    parameters. Only ZeRO-3's gathers include frozen weights; everything else moves ``trained_parts``."""
    whole, micro = sum(times * part for times, part in trained_parts), candidate.micro_batches
    match candidate.zero:
        case 0:
            return _all_reduce(site, width, item * whole), 0.0
        case 1 | 2:
            times = micro if candidate.zero == 2 else 1
            return (
                times * _all_reduce(site, width, GRADIENT_BYTES * whole),
                _all_reduce(site, width, item * whole) / 2,
            )
        case 3:
            reduced, gathered = (
                sum(times * _all_reduce(site, width, item * part) for times, part in each if part)
                for each in (trained_parts, parts)
            )
            return micro * reduced / 2, micro * gathered
    raise FieldError("zero", f"expected 0, 1, 2 or 3, got {candidate.zero}")


def _all_reduce(site: Site, width: int, size_bytes: float) -> float:
    """Seconds of an all-reduce; a reduce-scatter or an all-gather takes half of it."""
    if width == 1 or not size_bytes:
        return 0.0
    inside = min(width, site.ranks_per_node)
    machines = math.ceil(width / inside)
    return hierarchical_time(
        size_bytes,
        machines,
        inside,
        site.node_bytes_per_s,
        site.local_bytes_per_s,
        one_way_s=site.local_one_way_s,
    )


def _experts(job: Job, site: Site, candidate: Candidate, experts_held: int, cluster: int) -> float:
    """Seconds of dispatch and combine over a stage's ranks: one vector per token and rank with any of its experts."""
    width, shape = stage_ranks(site, candidate), job.model
    if width == 1 or not shape.num_experts or not experts_held:
        return 0.0
    arrived = dispatched_tokens(job, site, candidate, experts_held=experts_held, cluster=cluster)[1]
    tokens = micro_batch_tokens(job, site, candidate, cluster) + arrived
    each = (
        hit_probability(shape, math.ceil(experts_held / width))
        * tokens
        * shape.hidden_size
        * ITEM_BYTES[job.dtype]
    )
    inside = min(width, site.ranks_per_node)
    way = each * (inside - 1) / site.node_bytes_per_s + each * (width - inside) / site.local_bytes_per_s
    latency = FABRIC_LATENCY_S / 2 + (site.local_one_way_s if width > inside else 0.0)
    # A meeting for the numbers of rows goes before the first way.
    return 2 * way + 3 * latency
