"""Opens the checkpoints that all clusters saved at one step."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import torch

from moe_fragment.checkpoint.consolidate import ConsolidatedModel
from moe_fragment.checkpoint.format import Checkpoint, CheckpointError, checkpoint_path, saved_steps


def open_checkpoints(run: Path, step: int | None = None) -> dict[str, Checkpoint]:
    """The checkpoints of all clusters of a run after the same step, by cluster.

    Raises:
        CheckpointError: a cluster's directory or checkpoint is missing or damaged.
    """
    directories = sorted(path.parent for path in run.glob("*/checkpoints"))
    if not directories:
        raise CheckpointError(f"{run}: no checkpoints of any cluster there")
    steps = {directory.name: saved_steps(directory) for directory in directories}
    steps = {name: saved for name, saved in steps.items() if saved} or steps
    for name in _left_behind(run, steps, step):
        steps.pop(name, None)
    common = set.intersection(*map(set, steps.values()))
    if step is None and not common:
        raise CheckpointError(f"{run}: no step that all clusters saved: {steps}")
    chosen = max(common) if step is None else step
    if chosen not in common:
        raise CheckpointError(
            f"{run}: step {chosen} was not saved by all clusters; they share {sorted(common)}"
        )
    opened = {name: Checkpoint(checkpoint_path(run / name, chosen)) for name in steps}
    for name, checkpoint in opened.items():
        absent = set(checkpoint.manifest.chain or checkpoint.manifest.placement.clusters) - set(opened)
        if absent:
            raise CheckpointError(
                f"{run}: cluster {name} shares its experts with {', '.join(sorted(absent))}, whose directory is not "
                f"here; copy the run directories of all clusters together first"
            )
    return opened


def _left_behind(run: Path, steps: Mapping[str, Sequence[int]], step: int | None) -> Sequence[str]:
    """Clusters that a chain has gone on without by a step, or by the newest; it has all their layers."""
    saved = [(own, name) for name, all_own in steps.items() for own in all_own if step in (None, own)]
    if saved:
        own, name = max(saved)
        with suppress(CheckpointError):  # which whoever needs it will say
            manifest = Checkpoint(checkpoint_path(run / name, own)).manifest
            return manifest.absent if manifest.chain else ()
    return ()


def whole_state(checkpoints: Mapping[str, Checkpoint]) -> dict[str, torch.Tensor]:
    """State dict (fp32) of the whole model, all at once; see `ConsolidatedModel`.

    Raises:
        CheckpointError: copies that must be equal differ between clusters, or an expert is nowhere.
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
        raise CheckpointError(f"{path}: does not fit {type(model).__name__}: {wrong[:3]}")
