"""Computes how a cluster's layers and tokens are divided among its pipeline stages and ranks.

Memory and compute estimates derive from these counts. Layers are split evenly, and the first stages get the remainder.
DeepSpeed splits by parameter count instead, so its stages may differ by a layer.

Tokens are assumed to choose experts uniformly. To allow for uneven routing, the busiest rank's load is multiplied by
`IMBALANCE`.
"""

from __future__ import annotations

import functools
import math
from bisect import bisect_left
from collections.abc import Sequence
from typing import NamedTuple

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.model_state import ITEM_BYTES
from moe_fragment.planning.cost_model.parameters import Parameters, TrainableParameters, count_trainable
from moe_fragment.planning.fleet import Site
from moe_fragment.planning.job import Job
from moe_fragment.planning.pipeline_partition import warmup_counts
from moe_fragment.planning.shape import ModelShape
from moe_fragment.schema import FieldError
from moe_fragment.settings.activation_checkpointing import Level, count_recomputed, recomputed_fraction

IMBALANCE = 1.25
"""Load of the busiest cluster's or rank's experts relative to the mean. Assumed, not fitted: single experts vary
more, and large groups less."""


class StageLayers(NamedTuple):
    """The layers of one pipeline stage, or of the whole model without pipeline parallelism."""

    dense: int
    sparse: int
    """Number of MoE layers."""
    is_first: bool
    """Whether the stage holds the input embedding."""
    is_last: bool
    """Whether the stage holds the final norm, the output head and the loss."""
    in_flight: int
    """Maximum number of micro-batches whose activations await their backward pass."""

    def recomputed(self, level: Level, *, is_moe: bool) -> int:
        """Count the stage's MoE layers, or its dense layers, that `level` recomputes whole.

        For a stage after the first, this is a lower bound, which is at most one layer too low.
        """
        layers = self.sparse if is_moe else self.dense
        if self.is_first:
            return count_recomputed(level, layers)
        return math.floor(layers * recomputed_fraction(level))

    def layer_parameters(self, counts: Parameters | TrainableParameters, experts: int) -> float:
        """Count the parameters in the stage's decoder layers, with `experts` routed experts per MoE layer."""
        sparse_layer = counts.one_sparse_layer + experts * counts.one_expert
        return self.dense * counts.one_dense_layer + self.sparse * sparse_layer

    def end_parameters(self, counts: Parameters | TrainableParameters, *, tied: bool) -> int:
        """Count this pipeline stage's parameters in the embedding, final norm and output head.

        `tied` means that the head shares the embedding's weights. The last stage then holds the embedding too.
        """
        embedding = counts.embedding if self.is_first or (self.is_last and tied) else 0
        return embedding + (counts.head + counts.last_norm if self.is_last else 0)


def stage_ranks(site: Site, candidate: Candidate) -> int:
    """Return the number of ranks per pipeline stage, which is DeepSpeed's data-parallel size."""
    if candidate.stages < 1 or site.ranks % candidate.stages:
        raise FieldError(
            "stages", f"expected a divisor of {site.name}'s {site.ranks} ranks, got {candidate.stages}"
        )
    return site.ranks // candidate.stages


def micro_batch_tokens(job: Job, site: Site, candidate: Candidate, cluster: int) -> int:
    """Return the largest number of tokens that a rank of `cluster` has in one micro-batch.

    The count is based on the cluster's share of the global batch. In a cross-cluster pipeline, that share is the whole
    global batch. The ranks of a tensor-parallel group each count an equal part of the group's tokens.
    """
    _check_cluster(candidate, cluster)
    if min(candidate.batches) < 0:
        raise FieldError("batches", f"expected non-negative batch sizes, got {min(candidate.batches)}")
    if candidate.micro_batches < 1:
        raise FieldError("micro_batches", f"expected at least 1, got {candidate.micro_batches}")
    sequences = candidate.batches[cluster] if candidate.mode.splits_batch else candidate.sequences
    group = candidate.tensor_parallel
    per_group = math.ceil(sequences * group / (stage_ranks(site, candidate) * candidate.micro_batches))
    return math.ceil(per_group * job.tokens_per_sequence / group)


def stages(shape: ModelShape, candidate: Candidate, cluster: int) -> tuple[StageLayers, ...]:
    """Return the pipeline stages of one cluster.

    Each stage records how many micro-batches it can have in flight. Under 1F1B, that is p - s for stage s of p
    (arXiv:2104.04473, section 2.2).

    If the pipeline spans clusters, p includes the stages of all later clusters. A stage also keeps extra
    micro-batches in flight to hide network delay: `warmup_micro_batches` for each later cluster boundary.
    """
    part = cluster_partition(shape, candidate, cluster)
    return _stages(shape.num_layers, shape.moe_layers, *part, candidate.stages, candidate.micro_batches)


def trainable_stages(
    shape: ModelShape, candidate: Candidate, cluster: int
) -> list[tuple[StageLayers, TrainableParameters]]:
    """Return a cluster's pipeline stages, each paired with its counts of trainable parameters.

    If several stages have the same layer counts and parameter counts, only the first is returned.
    """
    parts = stages(shape, candidate, cluster)
    if shape.trainable is None:
        trained = count_trainable(shape)
        return [(stage, trained) for stage in distinct_stages(parts)]
    first = cluster_partition(shape, candidate, cluster)[0]
    distinct = {}
    for stage in parts:
        layers = range(first, first + stage.dense + stage.sparse)
        trained = count_trainable(shape, layers)
        first = layers.stop
        # Among equal stages, the first has the most micro-batches in flight.
        if (kind := (stage._replace(in_flight=0), trained)) not in distinct:
            distinct[kind] = stage, trained
    return list(distinct.values())


def has_frozen_stage(shape: ModelShape, candidate: Candidate) -> bool:
    """Return whether the DeepSpeed engine of any pipeline stage would have no trainable parameters.

    The `launch` command rejects such configurations.
    """
    if shape.trainable is None:
        return False
    for cluster, pinned in enumerate(candidate.pinned):
        experts = 0 if candidate.expert_parallel else pinned + candidate.replicated
        for stage, trained in trainable_stages(shape, candidate.of(cluster), cluster):
            ends = stage.end_parameters(trained, tied=shape.tie_word_embeddings)
            if not stage.layer_parameters(trained, experts) + ends:
                return True
    return False


def cluster_partition(shape: ModelShape, candidate: Candidate, cluster: int) -> tuple[int, int, int]:
    """Return which part of the model a cluster runs, as (first layer, layer count, warm-up count).

    The warm-up count is the number of forward passes that the cluster's last pipeline stage runs before 1F1B starts to
    alternate. It is 0 unless the pipeline spans clusters.

    Raises:
        FieldError: there are more stages than layers, or `candidate.layers` does not match the model.
    """
    stages_C = candidate.stages_C if candidate.mode.splits_layers else (candidate.stages,)
    total = sum(stages_C)
    if total > shape.num_layers:
        raise FieldError(
            "stages", f"{total} stages exceed the model's {shape.num_layers} layers; use fewer stages"
        )
    if len(stages_C) == 1:
        return 0, shape.num_layers, 0
    warmup = warmup_counts(stages_C, [candidate.warmup_micro_batches] * (len(stages_C) - 1))[cluster]
    layers = candidate.layers
    if not layers:
        low, high = (
            _first_layer(shape.num_layers, total, sum(stages_C[:at])) for at in (cluster, cluster + 1)
        )
        return low, high - low, warmup
    if len(layers) != len(stages_C) or sum(layers) != shape.num_layers or layers[cluster] < stages_C[cluster]:
        raise FieldError(
            "layers",
            f"expected {len(stages_C)} layer counts, one per cluster, got {list(layers)}. The counts must sum to "
            f"the model's {shape.num_layers} layers. Each cluster needs at least one layer per pipeline stage",
        )
    return sum(layers[:cluster]), layers[cluster], warmup


def boundary_bytes(job: Job, candidate: Candidate) -> tuple[float, float]:
    """Return the bytes that adjacent clusters of a pipeline exchange per micro-batch.

    The result is (activation bytes sent forward, gradient bytes sent backward).
    """
    rows = candidate.sequences * job.tokens_per_sequence / candidate.micro_batches
    forward, backward = job.dispatch_formats.row_bytes(job.model.hidden_size, ITEM_BYTES[job.dtype])
    return rows * forward, rows * backward


def _first_layer(layers: int, stages: int, stage: int) -> int:
    """Return the index of the first layer of `stage` under an even split."""
    return stage * (layers // stages) + min(stage, layers % stages)


@functools.lru_cache(maxsize=4096)
def distinct_stages(stages: tuple[StageLayers, ...]) -> tuple[StageLayers, ...]:
    """Return the pipeline stages without duplicates.

    Stages are duplicates if they hold the same number of layers of each type. The earliest duplicate is kept, because
    it stores activations for the most micro-batches.
    """
    kinds = {(stage.dense, stage.sparse, stage.is_first, stage.is_last): stage for stage in reversed(stages)}
    return tuple(kinds.values())


@functools.lru_cache(maxsize=4096)  # A search repeats the same few calls thousands of times.
def _stages(
    num_layers: int,
    moe_layers: Sequence[int],
    first: int,
    held: int,
    warmup: int,
    count: int,
    micro_batches: int,
) -> tuple[StageLayers, ...]:
    """Split a cluster's layers evenly into `count` pipeline stages.

    The cluster holds `held` consecutive layers, starting at index `first`. `warmup` is the number of extra
    micro-batches that each stage keeps in flight when the pipeline continues in other clusters.
    """
    result = []
    for stage in range(count):
        low, high = (first + _first_layer(held, count, at) for at in (stage, stage + 1))
        sparse = bisect_left(moe_layers, high) - bisect_left(moe_layers, low)
        result.append(
            StageLayers(
                dense=high - low - sparse,
                sparse=sparse,
                is_first=low == 0,
                is_last=high == num_layers,
                in_flight=min(count - stage + warmup, micro_batches),
            )
        )
    return tuple(result)


def check_experts(shape: ModelShape, candidate: Candidate, experts_held: int, cluster: int) -> None:
    """Validate the expert placement of a training configuration.

    `experts_held` is the number of experts per layer on `cluster`. Raises `FieldError` if an expert count is out of
    range, or if there is not one count per cluster.
    """
    _check_cluster(candidate, cluster)
    clusters = len(candidate.batches)
    experts = shape.num_experts
    if len(candidate.pinned) != clusters:
        raise FieldError(
            "pinned",
            f"expected {clusters} expert counts, one per cluster, got {len(candidate.pinned)} counts",
        )
    for field, number in (
        ("experts_held", experts_held),
        ("replicated", candidate.replicated),
        *(("pinned", pinned) for pinned in candidate.pinned),
    ):
        if not 0 <= number <= experts:
            raise FieldError(
                field, f"expected a count from 0 to {experts} (the model's experts per layer), got {number}"
            )
    if candidate.pinned[cluster] > experts_held:
        raise FieldError(
            "pinned",
            f"expected at most {experts_held} experts per layer, got {candidate.pinned[cluster]}; "
            "the experts that only this cluster holds cannot outnumber all its experts",
        )


def _check_cluster(candidate: Candidate, cluster: int) -> None:
    if not 0 <= cluster < len(candidate.batches):
        raise FieldError(
            "batches",
            f"expected one batch size per cluster, but cluster index {cluster} is out of range "
            f"for the {len(candidate.batches)} batch sizes given",
        )


def expert_rows(job: Job, site: Site, candidate: Candidate, *, experts_held: int, cluster: int) -> float:
    """Estimate the expert workload of the busiest rank in `cluster`.

    The result is the number of (token, expert) pairs per MoE layer and micro-batch. If `candidate` sends tokens between
    clusters, an expert that only this cluster holds processes tokens from all clusters. Otherwise, only the cluster's
    own tokens count.
    """
    shape = job.model
    check_experts(shape, candidate, experts_held, cluster)
    local_pairs = micro_batch_tokens(job, site, candidate, cluster) * shape.top_k
    if not shape.num_experts or (not local_pairs and not candidate.mode.dispatches_tokens):
        return 0.0
    pinned = candidate.pinned[cluster]
    is_sharded = candidate.expert_parallel or (
        candidate.mode.keeps_replicas and experts_held < shape.num_experts
    )
    imbalance = IMBALANCE if is_sharded and stage_ranks(site, candidate) > 1 else 1.0
    if not candidate.sends_tokens:
        return imbalance * local_pairs
    others = sum(candidate.batches) - candidate.batches[cluster]
    width = stage_ranks(site, candidate) * candidate.micro_batches
    pairs = local_pairs + others * job.tokens_per_sequence * shape.top_k / width
    pinned_pairs = IMBALANCE * pairs * pinned / shape.num_experts
    return min(
        pinned_pairs + imbalance * local_pairs * (experts_held - pinned) / shape.num_experts,
        imbalance * pairs,
    )


def dispatched_tokens(
    job: Job, site: Site, candidate: Candidate, *, experts_held: int, cluster: int
) -> tuple[float, float]:
    """Estimate how many tokens one rank exchanges with other clusters, as (sent, received).

    The counts are per MoE layer and micro-batch. A token is sent once to each remote cluster that holds any of the
    token's selected experts.
    """
    shape = job.model
    check_experts(shape, candidate, experts_held, cluster)
    if not candidate.mode.dispatches_tokens or not shape.num_experts or len(candidate.batches) == 1:
        return 0.0, 0.0
    tokens = micro_batch_tokens(job, site, candidate, cluster)
    width = stage_ranks(site, candidate) * candidate.micro_batches
    fan_out = sum(
        hit_probability(shape, pinned) for other, pinned in enumerate(candidate.pinned) if other != cluster
    )
    others = (sum(candidate.batches) - candidate.batches[cluster]) * job.tokens_per_sequence / width
    return tokens * fan_out, others * hit_probability(shape, candidate.pinned[cluster])


def hit_probability(shape: ModelShape, experts: int) -> float:
    """Return the probability that uniform top-k routing picks at least one expert from a set of size `experts`."""
    return 1 - math.comb(shape.num_experts - experts, shape.top_k) / math.comb(shape.num_experts, shape.top_k)
