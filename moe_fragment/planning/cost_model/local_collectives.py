"""Time of intra-cluster communication for ZeRO and for pipeline, tensor and expert parallelism.

The model follows DeepSpeed on a two-tier network (within and between nodes). It has not been checked on a GPU
cluster. Stragglers, partly used nodes and contention between stages on one node are not modelled.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.activations import ITEM_BYTES
from moe_fragment.planning.cost_model.all_reduce import FABRIC_LATENCY_S, hierarchical_time
from moe_fragment.planning.cost_model.frozen_replicas import replica_count
from moe_fragment.planning.cost_model.layout import (
    check_experts,
    dispatched_tokens,
    hit_probability,
    micro_batch_tokens,
    stage_ranks,
    trainable_stages,
)
from moe_fragment.planning.cost_model.model_state import GRADIENT_BYTES
from moe_fragment.planning.cost_model.parameters import count, count_overlappable
from moe_fragment.planning.cost_model.tensor_parallel import all_reduces
from moe_fragment.planning.fleet import Site
from moe_fragment.planning.job import Job
from moe_fragment.schema import FieldError

ZERO3_EXPOSED = 0.25
"""Minimum fraction of ZeRO-3 communication that compute does not hide. Assumed, not fitted: DeepSpeed prefetches
parameters (`overlap_comm`), but cannot do so for the first layer."""


@dataclass(frozen=True, kw_only=True)
class LocalTimes:
    """Intra-cluster communication times of the slowest pipeline stage."""

    reduce_s: float
    """Gradient reduction time per step."""
    gather_s: float
    """Parameter all-gather time per step."""
    exposed_share: float
    """Minimum fraction of reduction and gather time that compute cannot hide. It is 1 for ZeRO stages 0 to 2, which run
    without `overlap_comm`."""
    stage_s: float
    """Time to pass one micro-batch's activations or gradients between stages; 0 without a pipeline."""
    fetched_s: float
    """Time per step to distribute fetched expert weights to all ranks and reduce their gradients. Never overlapped."""
    experts_s: float
    """Expert-parallel dispatch and combine time per MoE layer, in either forward or backward."""
    tensor_s: float = 0.0
    """Time per step in the collectives of tensor parallelism. Never overlapped."""

    def exposed_s(self, compute_s: float) -> float:
        """Return the communication time that is not hidden behind `compute_s` seconds of forward and backward."""
        total = self.reduce_s + self.gather_s
        return max(self.exposed_share * total, total - compute_s) + self.fetched_s + self.tensor_s


def local_collectives(
    job: Job,
    site: Site,
    candidate: Candidate,
    *,
    experts_held: int,
    cluster: int,
    zero3_exposed: float = ZERO3_EXPOSED,
) -> LocalTimes:
    """Estimate the intra-cluster communication times of a cluster with `experts_held` experts per layer.

    * ZeRO-0 all-reduces gradients once, in the weights' dtype. ZeRO-1 reduces them to their owners in fp32, and
      all-gathers the weights. ZeRO-2 reduces after every micro-batch, in the weights' dtype. With offloading, both
      all-reduce in fp32 instead, as the tuned frameworks are assumed to.
    * ZeRO-3 all-gathers each layer twice and reduce-scatters its gradient in every micro-batch. DeepSpeed can reuse
      gathered weights (`stage3_max_reuse_distance`), but the estimate ignores that. For models below 1e9 parameters,
      the all-gather time may therefore be up to twice too high.
    * Gradients whose cross-cluster all-reduce overlaps with backward need one extra reduction.
    * Expert weights received from other clusters are distributed to all ranks as under ZeRO-3.
    * Expert parallelism exchanges token counts, then sends each token to and from every rank with one of its experts.
    * A cluster may keep copies of other clusters' frozen experts. These copies are always sharded over the ranks, so
      they need a separate token exchange.
    """
    shape = job.model
    counts = count(job.model)
    item = ITEM_BYTES[job.dtype]
    width = stage_ranks(site, candidate)
    tokens = micro_batch_tokens(job, site, candidate, cluster)
    check_experts(shape, candidate, experts_held, cluster)
    if not 0 <= zero3_exposed <= 1:
        raise FieldError(
            "zero3_exposed",
            f"expected 0 to 1, got {zero3_exposed}. This is the minimum fraction of ZeRO-3 communication "
            "that does not overlap with compute",
        )
    if not site.ranks_per_node >= 1:
        raise FieldError(
            "ranks_per_node", f"expected at least 1 for cluster {site.name}, got {site.ranks_per_node}"
        )
    for field in ("node_bytes_per_s", "local_bytes_per_s"):
        if not (rate := getattr(site, field)) > 0:
            raise FieldError(field, f"expected a bandwidth above 0 for cluster {site.name}, got {rate}")
    shared = 0 if candidate.expert_parallel else experts_held
    fetches = candidate.mode.gathers_weights and len(candidate.batches) > 1
    remote = shape.num_experts - experts_held if fetches else 0
    reduce_s = gather_s = fetched_s = 0.0
    for stage, trained in trainable_stages(shape, candidate, cluster):
        parts, trained_parts = (
            (
                (stage.dense, group.one_dense_layer),
                (stage.sparse, group.one_sparse_layer + shared * group.one_expert),
                (1, stage.end_parameters(group, tied=not counts.head)),
            )
            for group in (counts, trained)
        )
        if remote:
            all_reduce_s = _all_reduce(site, width, item * remote * counts.one_expert)
            repeats = stage.sparse * candidate.micro_batches / candidate.exchange_every
            # Gathered for each forward, then reduced: half an all-reduce each.
            fetched_s = max(fetched_s, (2 + candidate.recomputed_share(job)) / 2 * repeats * all_reduce_s)
        times = _zero(candidate, site, width, parts, trained_parts, item)
        if sum(times) > reduce_s + gather_s:
            reduce_s, gather_s = times
    if candidate.overlap_grad_reduce:
        in_buckets = GRADIENT_BYTES * count_overlappable(shape) / candidate.stages
        reduce_s += 1.5 * _all_reduce(site, width, in_buckets)  # and an all-gather of the fleet's sum
    multi_node = site.ranks > site.ranks_per_node
    hop = (
        tokens * shape.hidden_size * item / (site.local_bytes_per_s if multi_node else site.node_bytes_per_s)
    )
    experts_s = 0.0
    if candidate.expert_parallel:
        arrived = dispatched_tokens(job, site, candidate, experts_held=experts_held, cluster=cluster)[1]
        experts_s = _experts(job, site, width, experts_held, tokens + arrived)
    tensor_s = 0.0
    if (size := candidate.tensor_parallel) > 1:
        calls = candidate.micro_batches * all_reduces(shape, recomputed_share=candidate.recomputed_share(job))
        tensor_s = calls * _all_reduce(site, size, size * tokens * shape.hidden_size * item)
    return LocalTimes(
        tensor_s=tensor_s,
        reduce_s=reduce_s,
        gather_s=gather_s,
        exposed_share=zero3_exposed if candidate.zero == 3 else 1.0,
        fetched_s=fetched_s,
        stage_s=hop + (site.local_one_way_s if multi_node else 0.0) if candidate.stages > 1 else 0.0,
        experts_s=experts_s + _experts(job, site, width, replica_count(job, candidate, cluster), tokens),
    )


def _zero(
    candidate: Candidate,
    site: Site,
    width: int,
    parts: Sequence[tuple[int, float]],
    trained_parts: Sequence[tuple[int, float]],
    item: int,
) -> tuple[float, float]:
    """Return the seconds per step that a pipeline stage spends on ZeRO's (gradient reduction, parameter gathering).

    Args:
        width: the number of data-parallel ranks.
        parts: the stage's module sizes, as (number of modules, parameters per module) pairs. Used only for ZeRO-3's
            gathers, which include frozen weights.
        trained_parts: like `parts`, but counting only trainable parameters. Used for all other collectives.
        item: bytes per weight.
    """
    total = sum(times * part for times, part in trained_parts)
    micro = candidate.micro_batches
    match candidate.zero:
        case 0:
            return _all_reduce(site, width, item * total), 0.0
        case 1 | 2:
            times = micro if candidate.zero == 2 else 1
            if site.reduces_to_owners and not candidate.offload:
                element_bytes = item if candidate.zero == 2 else GRADIENT_BYTES
                reduce_s = _all_reduce(site, width, element_bytes * total) / 2
            else:
                reduce_s = _all_reduce(site, width, GRADIENT_BYTES * total)
            return times * reduce_s, _all_reduce(site, width, item * total) / 2
        case 3:
            reduced, gathered = (
                sum(times * _all_reduce(site, width, item * part) for times, part in group if part)
                for group in (trained_parts, parts)
            )
            return micro * reduced / 2, micro * gathered
    raise FieldError("zero", f"expected ZeRO stage 0, 1, 2 or 3, got {candidate.zero}")


def _all_reduce(site: Site, width: int, size_bytes: float) -> float:
    """Return the time of an all-reduce over `width` ranks. A reduce-scatter or all-gather takes half as long."""
    if width == 1 or not size_bytes:
        return 0.0
    per_node = min(width, site.ranks_per_node)
    machines = math.ceil(width / per_node)
    return hierarchical_time(
        size_bytes,
        machines,
        per_node,
        site.node_bytes_per_s,
        site.local_bytes_per_s,
        one_way_s=site.local_one_way_s,
    )


def _experts(job: Job, site: Site, width: int, experts_held: int, tokens: float) -> float:
    """Return the seconds spent sending tokens to experts and back within a cluster, per layer and micro-batch.

    The layer's `experts_held` experts are spread over `width` ranks. Each rank routes `tokens` tokens.
    """
    shape = job.model
    if width == 1 or not shape.num_experts or not experts_held:
        return 0.0
    peer_bytes = (
        hit_probability(shape, math.ceil(experts_held / width))
        * tokens
        * shape.expert_width
        * ITEM_BYTES[job.dtype]
    )
    per_node = min(width, site.ranks_per_node)
    transfer_s = (
        peer_bytes * (per_node - 1) / site.node_bytes_per_s
        + peer_bytes * (width - per_node) / site.local_bytes_per_s
    )
    latency = FABRIC_LATENCY_S / 2 + (site.local_one_way_s if width > per_node else 0.0)
    # The third latency is the exchange of token counts before dispatch.
    return 2 * transfer_s + 3 * latency
