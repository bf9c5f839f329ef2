"""Opens the checkpoints that all clusters saved at one step."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import torch

from moe_fragment.checkpoint.consolidate import ConsolidatedModel
from moe_fragment.checkpoint.format import Checkpoint, CheckpointError, Manifest, checkpoint_path, saved_steps
from moe_fragment.run_directory import member_directories


def open_checkpoints(run: Path, step: int | None = None) -> dict[str, Checkpoint]:
    """Open the checkpoints saved at `step` and return them by cluster name.

    By default, use the latest step at which the whole model was saved. This normally requires a checkpoint from every
    cluster. A cluster that had left the fleet is not required if the other checkpoints contain all trained weights.

    Raises:
        CheckpointError: a required checkpoint is missing.
    """
    directories = member_directories(run, step)
    if not directories:
        raise CheckpointError(
            f"{run}: no checkpoints found; pass the run directory, which has one subdirectory per cluster"
        )
    steps = {directory.name: saved_steps(directory) for directory in directories}
    steps = {name: saved for name, saved in steps.items() if saved} or steps
    holders = {number: _needed_clusters(run, steps, number) for number in set().union(*steps.values())}
    common = {number for number, names in holders.items() if all(number in steps[name] for name in names)}
    if not common:
        raise CheckpointError(
            f"{run}: there is no step that all clusters saved; saved steps by cluster: {steps}. "
            "Copy the current run directories of all clusters into this directory"
        )
    chosen = max(common) if step is None else step
    if chosen not in common:
        raise CheckpointError(
            f"{run}: step {chosen} was not saved by all clusters; choose from the steps that every cluster saved: "
            f"{sorted(common)}"
        )
    opened = {name: Checkpoint(checkpoint_path(run / name, chosen)) for name in holders[chosen]}
    for name, checkpoint in opened.items():
        absent = set(checkpoint.manifest.chain or checkpoint.manifest.placement.clusters) - set(opened)
        if absent and not _is_complete_without(checkpoint.manifest, absent):
            raise CheckpointError(
                f"{run}: no checkpoints found for {', '.join(sorted(absent))}. Cluster {name} holds only part of "
                "the model; copy the run directories of all clusters into this directory"
            )
    return opened


def _needed_clusters(run: Path, steps: Mapping[str, Sequence[int]], step: int) -> list[str]:
    """Return the clusters whose checkpoints are needed to export the model at `step`.

    `steps` lists each cluster's checkpoint steps. A cluster that had left the fleet is not needed if the other
    checkpoints contain all trained weights.
    """
    lacking = {name for name, saved in steps.items() if step not in saved}
    # The caller reports a damaged checkpoint if it needs this step.
    with suppress(CheckpointError):
        manifest = Checkpoint(checkpoint_path(run / max(steps.keys() - lacking), step)).manifest
        if manifest.chain:  # the layers of absent clusters have been reassigned
            return [name for name in steps if name not in manifest.absent]
        if lacking and _is_complete_without(manifest, lacking):
            return [name for name in steps if name not in lacking]
    return [*steps]


def _is_complete_without(manifest: Manifest, clusters: set[str]) -> bool:
    """Return whether the model can be exported without checkpoints from `clusters`.

    These clusters must have been absent when the checkpoint was saved. Their experts must also be frozen or have a copy
    on a remaining cluster.
    """
    placement = manifest.placement
    if manifest.chain or not clusters <= set(manifest.absent):
        return False
    layers = [dict(zip(placement.clusters, held, strict=True)) for held in placement.layers.values()]
    if all(layer[manifest.cluster] for layer in layers) and not any("#" in name for name in manifest.sizes):
        return True  # this cluster has experts in every layer and saved none, so they are frozen
    return all(
        len({expert for name in layer.keys() - clusters for expert in layer[name]}) == placement.num_experts
        for layer in layers
    )


def whole_state(checkpoints: Mapping[str, Checkpoint]) -> dict[str, torch.Tensor]:
    """Merge the checkpoints of all clusters into one fp32 state dict.

    Raise `CheckpointError` if an expert is missing, or if two copies of the same parameter differ.
    """
    joined = ConsolidatedModel(checkpoints)
    return {name: joined.read(name) for name in joined.outline}


def check_tensors(
    model: torch.nn.Module, saved: Mapping[str, torch.Tensor], required: set[str], path: Path
) -> None:
    """Raise a CheckpointError unless all `required` tensors are saved, and all saved tensors fit the model."""
    shapes = {name: tensor.shape for name, tensor in model.state_dict().items()}
    wrong = sorted(required - saved.keys())
    wrong += sorted(name for name, tensor in saved.items() if tensor.shape != shapes.get(name))
    if wrong:
        raise CheckpointError(
            f"{path}: the checkpoint does not fit {type(model).__name__}; tensors that are missing, unexpected "
            f"or of the wrong shape include {wrong[:3]}"
        )
