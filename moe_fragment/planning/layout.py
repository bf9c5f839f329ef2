"""Who computes what inside a cluster: ranks of a stage, layers of a stage, tokens and expert rows of a rank.

Memory and compute time follow from the same few counts. Layers are split as evenly as possible, earlier stages taking
what is left over; DeepSpeed's own way of cutting, by parameters, may move a layer. Routing is uniform, but for
`IMBALANCE`.
"""

from __future__ import annotations

import functools
import math
from typing import NamedTuple

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.model_state import ITEM_BYTES
from moe_fragment.planning.cost_model.parameters import Parameters, TrainableParameters, count_trainable
from moe_fragment.planning.fleet import Site
from moe_fragment.planning.job import Job
from moe_fragment.planning.pipeline_partition import warmup_counts
from moe_fragment.planning.shape import ModelShape
from moe_fragment.schema import FieldError
from moe_fragment.settings.dispatch_quantization import ROW_LEVELS

IMBALANCE = 1.25
"""Rows of the busiest group of experts (those of one cluster, or of one rank) over the average, in a micro-batch. An
assumption, not fitted: single experts stray further, groups of many experts less."""


class StageLayers(NamedTuple):
    """A part of a pipeline, the whole model if there is none."""

    dense: int
    """Layers without experts."""
    sparse: int
    """Layers with experts."""
    is_first: bool
    """Whether it has the embedding."""
    is_last: bool
    """Whether it has the last norm, the head and the loss."""
    in_flight: int
    """Micro-batches between their forward and their backward, at most."""

    def layer_parameters(self, counts: Parameters | TrainableParameters, experts: int) -> float:
        """Count the parameters in the stage's decoder layers, with `experts` routed experts per MoE layer."""
        sparse_layer = counts.one_sparse_layer + experts * counts.one_expert
        return self.dense * counts.one_dense_layer + self.sparse * sparse_layer

    def end_parameters(self, counts: Parameters | TrainableParameters, *, tied: bool) -> int:
        """Count the stage's parameters outside decoder layers; a `tied` embedding is on the last stage too."""
        embedding = counts.embedding if self.is_first or (self.is_last and tied) else 0
        return embedding + (counts.head + counts.last_norm if self.is_last else 0)


def stage_ranks(site: Site, candidate: Candidate) -> int:
    """Ranks that hold the same layers and divide the sequences: DeepSpeed's data-parallel width.

    Raises:
        FieldError: stages that do not divide the cluster's ranks, or none.
    """
    if candidate.stages < 1 or site.ranks % candidate.stages:
        raise FieldError(
            "stages", f"expected a divisor of {site.name}'s {site.ranks} ranks, got {candidate.stages}"
        )
    return site.ranks // candidate.stages


def micro_batch_tokens(job: Job, site: Site, candidate: Candidate, cluster: int) -> int:
    """Tokens in one micro-batch of the rank that has most.

    Under the strategy `pipeline` every cluster sees the sequences of all.

    Raises:
        FieldError: no such cluster, no micro-batches, or a batch below zero.
    """
    _check_cluster(candidate, cluster)
    if min(candidate.batches) < 0:
        raise FieldError("batches", f"expected numbers of sequences from 0, got {min(candidate.batches)}")
    if candidate.micro_batches < 1:
        raise FieldError("micro_batches", f"expected at least 1, got {candidate.micro_batches}")
    whole = candidate.strategy == "pipeline"
    sequences = sum(candidate.batches) if whole else candidate.batches[cluster]
    return (
        math.ceil(sequences / (stage_ranks(site, candidate) * candidate.micro_batches)) * job.sequence_length
    )


def stages(shape: ModelShape, candidate: Candidate, cluster: int) -> tuple[StageLayers, ...]:
    """The stages of one cluster.

    1F1B (PipeDream-Flush, arXiv:2104.04473, section 2.2): of p stages stage s has at most p - s micro-batches in
    flight. Under the strategy `pipeline` the clusters' stages follow each other, and a link counts as its cover.

    Raises:
        FieldError: fewer layers than stages.
    """
    part = cluster_partition(shape, candidate, cluster)
    return _stages(shape.num_layers, shape.dense_layers, *part, candidate.stages, candidate.micro_batches)


def trainable_stages(
    shape: ModelShape, candidate: Candidate, cluster: int
) -> list[tuple[StageLayers, TrainableParameters]]:
    """Return the distinct stages of a cluster, each with the trainable parameters of its own layers."""
    parts = stages(shape, candidate, cluster)
    if shape.trainable is None:
        trained = count_trainable(shape)
        return [(stage, trained) for stage in distinct_stages(parts)]
    first, distinct = cluster_partition(shape, candidate, cluster)[0], {}
    for stage in parts:
        layers = range(first, first + stage.dense + stage.sparse)
        trained, first = count_trainable(shape, layers), layers.stop
        # Among equal stages, the first has the most micro-batches in flight.
        if (kind := (stage._replace(in_flight=0), trained)) not in distinct:
            distinct[kind] = stage, trained
    return list(distinct.values())


def has_frozen_stage(shape: ModelShape, candidate: Candidate) -> bool:
    """Whether a stage of any cluster leaves DeepSpeed without a trainable parameter, which `launch` refuses."""
    if shape.trainable is None:
        return False
    for cluster, pinned in enumerate(candidate.pinned):
        experts = 0 if candidate.local_parallel else pinned + candidate.replicated
        for stage, trained in trainable_stages(shape, candidate.of(cluster), cluster):
            ends = stage.end_parameters(trained, tied=shape.tie_word_embeddings)
            if not stage.layer_parameters(trained, experts) + ends:
                return True
    return False


def cluster_partition(shape: ModelShape, candidate: Candidate, cluster: int) -> tuple[int, int, int]:
    """A cluster's first layer, how many it holds, and its `chain.behind`.

    Raises:
        FieldError: fewer layers than stages, or not those of the model.
    """
    stages_C = candidate.stages_C if candidate.strategy == "pipeline" else (candidate.stages,)
    total = sum(stages_C)
    if total > shape.num_layers:
        raise FieldError(
            "stages", f"expected at most the model's {shape.num_layers} layers, got {total} stages in all"
        )
    if len(stages_C) == 1:
        return 0, shape.num_layers, 0
    more = warmup_counts(stages_C, [candidate.cover] * (len(stages_C) - 1))[cluster]
    layers = candidate.layers
    if not layers:
        low, high = (
            _first_layer(shape.num_layers, total, sum(stages_C[:at])) for at in (cluster, cluster + 1)
        )
        return low, high - low, more
    if len(layers) != len(stages_C) or sum(layers) != shape.num_layers or layers[cluster] < stages_C[cluster]:
        raise FieldError(
            "layers",
            f"expected the model's {shape.num_layers} on {len(stages_C)} clusters, one for each stage at least, "
            f"got {list(layers)}",
        )
    return sum(layers[:cluster]), layers[cluster], more


def boundary_bytes(job: Job, candidate: Candidate) -> tuple[float, float]:
    """Of a micro-batch between two clusters of a `pipeline`: its hidden vectors, and their gradients."""
    rows = candidate.sequences * job.sequence_length / candidate.micro_batches
    there, back = ROW_LEVELS[job.rows].row_bytes(job.model.hidden_size, ITEM_BYTES[job.dtype])
    return rows * there, rows * back


def _first_layer(layers: int, stages: int, stage: int) -> int:
    """Layers before a stage."""
    return stage * (layers // stages) + min(stage, layers % stages)


@functools.lru_cache(maxsize=4096)
def distinct_stages(stages: tuple[StageLayers, ...]) -> tuple[StageLayers, ...]:
    """The stages that differ; of those that hold the same the first, which has most micro-batches in flight."""
    kinds = {(each.dense, each.sparse, each.is_first, each.is_last): each for each in reversed(stages)}
    return tuple(kinds.values())


@functools.lru_cache(maxsize=4096)  # a search asks for the same few a thousand times
def _stages(
    num_layers: int, dense_layers: int, first: int, held: int, more: int, count: int, micro_batches: int
) -> tuple[StageLayers, ...]:
    """``count`` stages of a part of the model; see `part_of`."""
    found = []
    for stage in range(count):
        low, high = (first + _first_layer(held, count, at) for at in (stage, stage + 1))
        dense = max(0, min(high, dense_layers) - low)
        found.append(
            StageLayers(
                dense=dense,
                sparse=high - low - dense,
                is_first=low == 0,
                is_last=high == num_layers,
                in_flight=min(count - stage + more, micro_batches),
            )
        )
    return tuple(found)


def check_experts(shape: ModelShape, candidate: Candidate, experts_held: int, cluster: int) -> None:
    """Refuse numbers of experts that cannot be.

    Raises:
        FieldError: no such cluster, not one `pinned` per cluster, more or fewer experts than there are.
    """
    _check_cluster(candidate, cluster)
    clusters, experts = len(candidate.batches), shape.num_experts
    if len(candidate.pinned) != clusters:
        raise FieldError(
            "pinned", f"expected one number per cluster ({clusters}), got {len(candidate.pinned)}"
        )
    for field, number in (
        ("experts_held", experts_held),
        ("replicated", candidate.replicated),
        *(("pinned", pinned) for pinned in candidate.pinned),
    ):
        if not 0 <= number <= experts:
            raise FieldError(field, f"expected 0 to the model's {experts} experts, got {number}")
    if candidate.pinned[cluster] > experts_held:
        raise FieldError(
            "pinned", f"expected 0 to the {experts_held} experts held, got {candidate.pinned[cluster]}"
        )


def _check_cluster(candidate: Candidate, cluster: int) -> None:
    if not 0 <= cluster < len(candidate.batches):
        raise FieldError(
            "batches", f"expected one entry per cluster, but of {len(candidate.batches)} none is {cluster}"
        )


def expert_rows(job: Job, site: Site, candidate: Candidate, *, experts_held: int, cluster: int) -> float:
    """(token, expert) rows that the busiest rank computes per layer with experts and micro-batch.

    Own tokens use pinned experts of other clusters there (`tokens`), and other clusters' tokens those pinned
    here. Under `local` and `weights`, and where a `pipeline` joins the clusters, every row is computed at home.

    Raises:
        FieldError: as `micro_batch_tokens` and `check_experts`.
    """
    shape = job.model
    check_experts(shape, candidate, experts_held, cluster)
    own = micro_batch_tokens(job, site, candidate, cluster) * shape.top_k
    if not shape.num_experts or (not own and candidate.exchange != "tokens"):
        return 0.0
    pinned = candidate.pinned[cluster]
    busier = IMBALANCE if candidate.local_parallel and stage_ranks(site, candidate) > 1 else 1.0
    at_home = candidate.strategy == "pipeline" or candidate.exchange in ("local", "weights")
    if at_home or len(candidate.batches) == 1 or not any(candidate.pinned):
        return busier * own
    pairs = float(own)
    if candidate.exchange == "tokens":
        others = sum(candidate.batches) - candidate.batches[cluster]
        width = stage_ranks(site, candidate) * candidate.micro_batches
        pairs += others * job.sequence_length * shape.top_k / width
    here = IMBALANCE * pairs * pinned / shape.num_experts
    return min(here + busier * own * (experts_held - pinned) / shape.num_experts, busier * pairs)


def dispatched_tokens(
    job: Job, site: Site, candidate: Candidate, *, experts_held: int, cluster: int
) -> tuple[float, float]:
    """Hidden vectors that cross clusters for one rank, layer and micro-batch, one way: sent, and received.

    One per token and other cluster that holds any of its experts (`tokens`).
    The chance that none of k of E experts is among n: C(E - n, k) / C(E, k).

    Raises:
        FieldError: as `micro_batch_tokens` and `check_experts`.
    """
    shape = job.model
    check_experts(shape, candidate, experts_held, cluster)
    if candidate.exchange != "tokens" or not shape.num_experts or len(candidate.batches) == 1:
        return 0.0, 0.0
    tokens = micro_batch_tokens(job, site, candidate, cluster)
    width = stage_ranks(site, candidate) * candidate.micro_batches
    there = sum(
        hit_probability(shape, pinned) for other, pinned in enumerate(candidate.pinned) if other != cluster
    )
    others = (sum(candidate.batches) - candidate.batches[cluster]) * job.sequence_length / width
    return tokens * there, others * hit_probability(shape, candidate.pinned[cluster])


def hit_probability(shape: ModelShape, experts: int) -> float:
    """The chance that a token uses any of `experts` under uniform routing."""
    return 1 - math.comb(shape.num_experts - experts, shape.top_k) / math.comb(shape.num_experts, shape.top_k)
