"""What a step of a candidate computes and sends, cluster by cluster: the numbers the events are made of."""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache

import numpy as np

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.compute import layer_times
from moe_fragment.planning.cost_model.dispatch_traffic import dispatch_counts, token_bytes
from moe_fragment.planning.cost_model.local_collectives import local_collectives
from moe_fragment.planning.cost_model.memory import Memory, memory
from moe_fragment.planning.cost_model.model_state import ITEM_BYTES
from moe_fragment.planning.cost_model.parameters import count, count_trainable
from moe_fragment.planning.fleet import Fleet, Site
from moe_fragment.planning.job import Job
from moe_fragment.planning.layout import boundary_bytes, micro_batch_tokens, stage_ranks, stages
from moe_fragment.planning.simulator.compatibility import check


@dataclass(frozen=True, kw_only=True)
class LayerTraffic:
    """Seconds are [C] per cluster, of computing [3, C]: forward, backward of activations, backward of parameters.

    Bytes are [C, C] by source and target. All per micro-batch and layer with experts.
    """

    trunk_s: np.ndarray
    """A layer with experts, without routed experts."""
    shared_s: np.ndarray
    """The part of that which is computed while tokens are away."""
    dense_s: np.ndarray
    """A layer without experts."""
    own_rows_s: np.ndarray
    """Rows whose expert is at home."""
    guest_rows_s: np.ndarray
    """Rows that came from other clusters, or whose experts did."""
    home_rows_s: np.ndarray
    """All own rows, where none leaves."""
    ends_s: np.ndarray
    """The head."""
    recomputes: bool
    """Whether layers run forward again in backward."""
    hop_s: np.ndarray
    """Seconds from a stage to the next."""
    experts_s: np.ndarray
    """Seconds to the ranks that hold the experts and back."""
    local_s: np.ndarray
    """Reductions and gathers of a step that compute does not hide."""
    optimizer_s: np.ndarray
    dispatch: np.ndarray
    """Tokens, ids and weights to the experts."""
    combine: np.ndarray
    """Weighted sums back; by who sends them."""
    combine_gradient: np.ndarray
    dispatch_gradient: np.ndarray
    weights: np.ndarray
    """Weights of pinned experts, by who sends them; their gradients go the other way, even if frozen."""
    handed: tuple[float, float]
    """Bytes of a whole micro-batch from one cluster's last stage to the next cluster's first, and back."""
    domains: tuple[float, ...]
    """fp32 bytes of what is kept in sync by itself: the trunk, and replicated experts; of a `pipeline` a tied
    embedding."""
    layers: tuple[tuple[int, int], ...]
    """(dense, with experts) of every stage; under the strategy `pipeline`, of all clusters' stages in order."""
    memory: tuple[Memory, ...]
    """Memory of each cluster's fullest rank."""
    compute_s: np.ndarray
    """What a rank of the mean stage computes per micro-batch without anybody else, recomputing too."""


def traffic_of(job: Job, fleet: Fleet, candidate: Candidate) -> LayerTraffic:
    """Derive the numbers; links do not matter, so that the same fleet with others costs nothing.

    Raises:
        FieldError: the candidate does not fit the job or the fleet; names the field.
    """
    return _traffic_of(job, fleet.sites, fleet.rails, candidate)


@lru_cache(maxsize=64)
def _traffic_of(job: Job, sites: tuple[Site, ...], rails: int, candidate: Candidate) -> LayerTraffic:
    shape, counts, trained = job.model, count(job.model), count_trainable(job.model)
    joined = candidate.strategy == "pipeline"
    check(job, candidate)
    held = [candidate.replicated + pinned for pinned in candidate.pinned]
    own_C = [(i, site, candidate.of(i)) for i, site in enumerate(sites)]
    used = [
        memory(job, site, way, experts_held=held[i], cluster=i, rails=min(rails, site.ranks))
        for i, site, way in own_C
    ]
    tokens = [micro_batch_tokens(job, site, way, i) for i, site, way in own_C]
    times = [
        layer_times(job, site, tokens=tokens[i], updated_parameters=used[i].updated_parameters, candidate=way)
        for i, site, way in own_C
    ]
    local = [local_collectives(job, site, way, experts_held=held[i], cluster=i) for i, site, way in own_C]
    experts, top_k = max(1, shape.num_experts), shape.top_k
    row_s = np.array([found.expert_row for found in times]).T
    pinned = np.array(candidate.pinned, dtype=float)
    own = np.array(tokens, dtype=float) * top_k
    travels = candidate.exchange == "tokens" and len(sites) > 1
    batch_tokens = np.array(candidate.batches, dtype=float) * job.sequence_length / candidate.micro_batches
    width = np.array([stage_ranks(site, way) for _, site, way in own_C], dtype=float)
    fetches = candidate.exchange == "weights" and len(sites) > 1
    at_home = own * (pinned + candidate.replicated) / experts if travels or fetches else own
    guests = (
        (batch_tokens.sum() - batch_tokens) * top_k * pinned / experts / width if travels else own - at_home
    )
    rows, trip = dispatch_counts(job, candidate)[1] / candidate.micro_batches, token_bytes(job, candidate)
    parts = [stages(shape, way, i) for i, _, way in own_C]
    layers = tuple((stage.dense, stage.sparse) for part in parts[: None if joined else 1] for stage in part)
    whole_s = [
        found.stage_s(
            dense=sum(stage.dense for stage in part),
            sparse=sum(stage.sparse for stage in part),
            rows=rows,
            ends=part[-1].is_last,
        )
        for found, rows, part in zip(times, own, parts, strict=True)
    ]
    compute_s = np.array(whole_s) / candidate.stages_C
    tied = () if counts.head or len(sites) == 1 or not trained.embedding else (4.0 * trained.embedding,)
    busy_s = candidate.micro_batches * compute_s
    replicated = 4.0 * trained.experts * candidate.replicated / experts
    return LayerTraffic(
        trunk_s=np.array([found.trunk for found in times]).T,
        shared_s=np.array([found.shared for found in times]).T,
        dense_s=np.array([found.dense for found in times]).T,
        own_rows_s=at_home * row_s,
        guest_rows_s=guests * row_s,
        home_rows_s=own * row_s,
        ends_s=np.array([found.ends for found in times]).T,
        recomputes=candidate.recomputes(job),
        hop_s=np.array([found.stage_s for found in local]),
        experts_s=np.array([found.experts_s for found in local]),
        local_s=np.array([found.exposed_s(s) for found, s in zip(local, busy_s, strict=True)]),
        optimizer_s=np.array([found.optimizer_s for found in times]),
        dispatch=rows * trip.dispatch,
        combine=rows.T * trip.combine,
        combine_gradient=rows * trip.combine_gradient,
        dispatch_gradient=rows.T * trip.dispatch_gradient,
        weights=pinned[:, None] * (1 - np.eye(len(sites))) * ITEM_BYTES[job.dtype] * counts.one_expert,
        handed=boundary_bytes(job, candidate),
        domains=tied if joined else (4.0 * trained.trunk, *((replicated,) if replicated else ())),
        layers=layers,
        memory=tuple(used),
        compute_s=compute_s,
    )
