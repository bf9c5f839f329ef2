"""The size of a complete run's training state, counted from its final checkpoints and its log.

Trainable weights, optimizer moments and sync state are the fp32 tensors that a checkpoint lists. Gradients are not
saved, and count as one fp32 value per trainable weight. Frozen replicas have their logged size. Everything counts once
per cluster, as under ZeRO 3. Activations, communication buffers, frozen base weights and bf16 copies are left out.
"""

from __future__ import annotations

from moe_fragment.checkpoint.canonical_state import WEIGHT
from moe_fragment.checkpoint.format import Checkpoint, CheckpointError, checkpoint_path
from moe_fragment.observe import RunLog
from moe_fragment.observe.layout import REPLICA_BYTES
from moe_fragment.settings.epochs import total_steps
from moe_fragment.settings.recipe import Recipe
from moe_fragment.sync.sharded_state import MOMENTS
from moe_fragment.sync.state import FEEDBACK, OUTER, SERVED, SERVED_VELOCITY, VELOCITY

FP32_BYTES = 4
_TENSOR_KINDS = {
    "weight_memory_bytes": (WEIGHT,),
    "gradient_memory_bytes": (WEIGHT,),
    "optimizer_memory_bytes": MOMENTS,
    "sync_memory_bytes": (OUTER, VELOCITY, SERVED, SERVED_VELOCITY, FEEDBACK),
}


def final_checkpoints(recipe: Recipe) -> list[Checkpoint]:
    """Return every cluster's checkpoint of the last step, or an empty list if any is unreadable."""
    step = total_steps(recipe)
    try:
        return [
            Checkpoint(checkpoint_path(recipe.run_directory / name, step)) for name in recipe.fleet().names
        ]
    except CheckpointError:
        return []


def memory_columns(recipe: Recipe, log: RunLog) -> dict[str, int]:
    """Return the bytes of each part of the training state on the cluster that holds the most. No tensor is read."""
    logged = log.steps.reindex(columns=["cluster", REPLICA_BYTES]).dropna()
    replica_bytes = logged.groupby("cluster", observed=True)[REPLICA_BYTES].max()
    clusters = []
    for checkpoint in final_checkpoints(recipe):
        sizes = checkpoint.manifest.sizes
        parts = {
            column: FP32_BYTES
            * sum(sizes[name] for kind in kinds for name in sizes if checkpoint.holds(kind, name))
            for column, kinds in _TENSOR_KINDS.items()
        }
        parts["replica_memory_bytes"] = int(replica_bytes.get(checkpoint.manifest.cluster, 0))
        clusters.append(parts)
    return max(clusters, key=lambda parts: sum(parts.values()), default={})
