"""Memory and communication of tensor parallelism inside a cluster.

The rest of the cost model gives each rank an equal part of its group's tokens. That is right for compute, routed
experts and the activations of split layers. This module counts the split weights, and what all ranks of a group repeat.
"""

from __future__ import annotations

from dataclasses import replace

from moe_fragment.planning.cost_model import activations
from moe_fragment.planning.cost_model.model_state import GRADIENT_BYTES, ModelState, zero_state
from moe_fragment.planning.cost_model.parameters import (
    Parameters,
    TrainableParameters,
    count,
    count_trainable,
)
from moe_fragment.planning.job import Job
from moe_fragment.planning.shape import ModelShape


def without_split[Counts: (Parameters, TrainableParameters)](
    counts: Counts, shape: ModelShape, size: int
) -> Counts:
    """Remove from the per-layer counts the projections that tensor-parallel groups of `size` ranks split.

    In a partly frozen layer, the trainable parameters are assumed to be spread evenly.
    """
    if size == 1:
        return counts
    whole, norms = count(shape), shape.norms_per_layer * shape.hidden_size
    routing = shape.num_experts * shape.hidden_size + shape.latent_parameters
    return replace(
        counts,
        one_dense_layer=round(norms * counts.one_dense_layer / max(1, whole.one_dense_layer)),
        one_sparse_layer=round((norms + routing) * counts.one_sparse_layer / max(1, whole.one_sparse_layer)),
    )


def _split_parameters[Counts: (Parameters, TrainableParameters)](
    counts: Counts, shape: ModelShape, size: int
) -> float:
    rest, sparse_layers = without_split(counts, shape, size), shape.num_layers - shape.dense_layers
    dense = shape.dense_layers * (counts.one_dense_layer - rest.one_dense_layer)
    return dense + sparse_layers * (counts.one_sparse_layer - rest.one_sparse_layer)


def with_split_state(state: ModelState, job: Job, size: int, ranks: int) -> tuple[ModelState, float]:
    """Add one rank's split weights and their optimizer state to `state`. Also return the bytes of their gradients.

    Weights and gradients are divided by the tensor-parallel `size`, and optimizer state by the cluster's `ranks`. The
    gradients are returned separately because they are never offloaded.
    """
    if size == 1:
        return state, 0.0
    held = _split_parameters(count(job.model), job.model, size) / size
    trained = _split_parameters(count_trainable(job.model), job.model, size) / size
    split = zero_state(trained, job.dtype, 1, ranks // size, muon_share=float(job.optimizer == "muon"))
    total = replace(
        state,
        weights=state.weights + activations.ITEM_BYTES[job.dtype] * held,
        masters=state.masters + split.masters,
        moments=state.moments + split.moments,
        updated=state.updated + split.updated,
    )
    return total, GRADIENT_BYTES * trained


def all_reduces(shape: ModelShape, *, recomputed_share: float) -> float:
    """Return how often a tensor-parallel group all-reduces its hidden states per micro-batch.

    AutoTP does so in the forward pass of each row-parallel layer and the backward pass of each column-parallel layer.
    Routed experts add an all-gather to both passes, which costs half as much.
    """
    sparse = shape.num_layers - shape.dense_layers
    mlps = shape.dense_layers + (sparse if shape.shared_intermediate_size else 0)
    forward, backward = shape.num_layers + mlps + sparse / 2, 3 * shape.num_layers + 2 * mlps + sparse / 2
    return (1 + recomputed_share) * forward + backward
