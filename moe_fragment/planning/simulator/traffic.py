"""Derives the compute times and message sizes from which the simulator builds its events."""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache

import numpy as np

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.compute import layer_times
from moe_fragment.planning.cost_model.dispatch_traffic import dispatch_counts, token_bytes
from moe_fragment.planning.cost_model.frozen_replicas import compute_change
from moe_fragment.planning.cost_model.layout import boundary_bytes, micro_batch_tokens, stage_ranks, stages
from moe_fragment.planning.cost_model.local_collectives import local_collectives
from moe_fragment.planning.cost_model.memory import Memory, memory
from moe_fragment.planning.cost_model.model_state import ITEM_BYTES
from moe_fragment.planning.cost_model.parameters import count, count_trainable
from moe_fragment.planning.fleet import Fleet, Site
from moe_fragment.planning.job import Job
from moe_fragment.planning.simulator.compatibility import check


@dataclass(frozen=True, kw_only=True)
class LayerTraffic:
    """The compute times and message sizes that the simulator uses for one training configuration.

    Values are for one micro-batch in one layer, unless a field says otherwise.

    Compute times have shape [3, clusters]. The rows are the forward pass, the input gradients and the weight gradients.
    Other times have one entry per cluster. In a matrix of message sizes, entry [i, j] is the number of bytes that
    cluster i sends to cluster j.
    """

    trunk_s: np.ndarray
    """Compute time of an MoE layer, excluding routed experts."""
    shared_s: np.ndarray
    """The shared experts' part of `trunk_s`, which overlaps with communication."""
    dense_s: np.ndarray
    own_rows_s: np.ndarray
    """Compute time of local experts on local tokens."""
    guest_rows_s: np.ndarray
    """Expert compute time for tokens received from other clusters, or for local tokens on fetched remote experts."""
    home_rows_s: np.ndarray
    """Expert compute time in a step with local routing or frozen replicas."""
    ends_s: np.ndarray
    """Compute time of the final norm, output head and loss."""
    shortcut: int
    """The number of layers that compute while an MoE layer's tokens are in transit, including that layer."""
    recomputed_share: float
    """The share of the decoder layers that backward recomputes whole."""
    hop_s: np.ndarray
    """Transfer time between pipeline stages inside a cluster."""
    experts_s: np.ndarray
    """Expert-parallel dispatch and combine time inside a cluster."""
    step_experts_s: np.ndarray
    """The sum of `experts_s` over one step of an average stage."""
    local_s: np.ndarray
    """Non-overlapped time of intra-cluster reductions and gathers, per step."""
    optimizer_s: np.ndarray
    dispatch: np.ndarray
    """Bytes of dispatched tokens, with their expert indices and routing weights."""
    combine: np.ndarray
    """Bytes of the weighted expert outputs that are returned."""
    combine_gradient: np.ndarray
    dispatch_gradient: np.ndarray
    weights: np.ndarray
    """Bytes of fetched expert weights. Their gradients go in the opposite direction, even for frozen experts."""
    boundary: tuple[float, float]
    """Activation and gradient bytes per micro-batch between two clusters of a pipeline."""
    domains: tuple[float, ...]
    """fp32 bytes of each separately synced group: the trunk and replicated experts, or a pipeline's tied embedding."""
    layers: tuple[tuple[int, int], ...]
    """The (dense, MoE) layer counts of each stage. A cross-cluster pipeline lists the stages of all clusters."""
    memory: tuple[Memory, ...]
    compute_s: np.ndarray
    """Compute time per micro-batch for all layers of an average stage, including recomputation."""
    host_wait_s: np.ndarray
    """The part of `compute_s` in which the device waits for its host."""


def traffic_of(job: Job, fleet: Fleet, candidate: Candidate) -> LayerTraffic:
    """Estimate the compute times and message sizes of training `job` on `fleet`.

    `candidate` holds the training settings to evaluate, which are validated first. The result is cached and does not
    depend on link speeds.
    """
    return _traffic_of(job, fleet.sites, fleet.rails, candidate)


@lru_cache(maxsize=64)
def _traffic_of(job: Job, sites: tuple[Site, ...], rails: int, candidate: Candidate) -> LayerTraffic:
    shape = job.model
    counts = count(job.model)
    trained = count_trainable(job.model)
    is_pipeline = candidate.mode.splits_layers
    check(job, candidate, sites)
    held = [candidate.replicated + pinned for pinned in candidate.pinned]
    clusters = [(i, site, candidate.of(i)) for i, site in enumerate(sites)]
    used = [
        memory(job, site, layout, experts_held=held[i], cluster=i, rails=min(rails, site.ranks))
        for i, site, layout in clusters
    ]
    tokens = [micro_batch_tokens(job, site, layout, i) for i, site, layout in clusters]
    times = [
        layer_times(
            job,
            site,
            tokens=tokens[i],
            updated_parameters=used[i].updated_parameters,
            candidate=layout,
            experts_held=held[i],
        )
        for i, site, layout in clusters
    ]
    local = [
        local_collectives(job, site, layout, experts_held=held[i], cluster=i) for i, site, layout in clusters
    ]
    experts = max(1, shape.num_experts)
    top_k = shape.top_k
    row_s = np.array([cost.expert_row for cost in times]).T
    pinned = np.array(candidate.pinned, dtype=float)
    pairs = np.array(tokens, dtype=float) * top_k
    dispatches = candidate.mode.dispatches_tokens and len(sites) > 1
    batch_tokens = (
        np.array(candidate.batches, dtype=float) * job.tokens_per_sequence / candidate.micro_batches
    )
    width = np.array([stage_ranks(site, layout) for _, site, layout in clusters], dtype=float)
    fetches = candidate.mode.gathers_weights and len(sites) > 1
    local_pairs = pairs * (pinned + candidate.replicated) / experts if dispatches or fetches else pairs
    remote_pairs = (
        (batch_tokens.sum() - batch_tokens) * top_k * pinned / experts / width
        if dispatches
        else pairs - local_pairs
    )
    rows = dispatch_counts(job, candidate)[1] / candidate.micro_batches
    size = token_bytes(job, candidate)
    parts = [stages(shape, layout, i) for i, _, layout in clusters]
    layers = tuple(
        (stage.dense, stage.sparse) for part in parts[: None if is_pipeline else 1] for stage in part
    )
    all_layers_s = [
        cost.stage_s(
            dense=sum(stage.dense for stage in part),
            sparse=sum(stage.sparse for stage in part),
            rows=rows,
            ends=part[-1].is_last,
        )
        for cost, rows, part in zip(times, pairs, parts, strict=True)
    ]
    replicas_s = np.array(
        [compute_change(job, site, layout, i, wgrad_s=pairs[i] * row_s[2, i]) for i, site, layout in clusters]
    ).T
    added_s = (shape.num_layers - shape.dense_layers) * (
        replicas_s.sum(axis=0) + candidate.recomputed_share(job) * replicas_s[0]
    )
    compute_s = (np.array(all_layers_s) + added_s) / candidate.stages_C
    tied = () if counts.head or len(sites) == 1 or not trained.embedding else (4.0 * trained.embedding,)
    busy_s = candidate.micro_batches * compute_s
    replicated = 4.0 * trained.experts * candidate.replicated / experts
    experts_s = np.array([cost.experts_s for cost in local])
    stage_layers = np.array([sum(stage.sparse for stage in part) / len(part) for part in parts])
    depth = np.array([sum(stage.dense + stage.sparse for stage in part) / len(part) for part in parts])
    return LayerTraffic(
        trunk_s=np.array([cost.trunk for cost in times]).T,
        shared_s=np.array([cost.shared for cost in times]).T,
        dense_s=np.array([cost.dense for cost in times]).T,
        own_rows_s=local_pairs * row_s,
        guest_rows_s=remote_pairs * row_s,
        home_rows_s=pairs * row_s + replicas_s,
        ends_s=np.array([cost.ends for cost in times]).T,
        shortcut=shape.moe_shortcut if dispatches else 0,
        recomputed_share=candidate.recomputed_share(job),
        hop_s=np.array([cost.stage_s for cost in local]),
        experts_s=experts_s,
        step_experts_s=(2 + candidate.recomputed_share(job))
        * candidate.micro_batches
        * stage_layers
        * experts_s,
        local_s=np.array([cost.exposed_s(s) for cost, s in zip(local, busy_s, strict=True)]),
        optimizer_s=np.array([cost.optimizer_s for cost in times]),
        dispatch=rows * size.dispatch,
        combine=rows.T * size.combine,
        combine_gradient=rows * size.combine_gradient,
        dispatch_gradient=rows.T * size.dispatch_gradient,
        weights=pinned[:, None] * (1 - np.eye(len(sites))) * ITEM_BYTES[job.dtype] * counts.one_expert,
        boundary=boundary_bytes(job, candidate),
        domains=tied if is_pipeline else (4.0 * trained.trunk, *((replicated,) if replicated else ())),
        layers=layers,
        memory=tuple(used),
        compute_s=compute_s,
        host_wait_s=np.array([cost.host_wait_s for cost in times]) * depth / shape.num_layers,
    )
