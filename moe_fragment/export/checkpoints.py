"""Opens the checkpoints that all clusters saved at one step."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import torch

from moe_fragment.checkpoint.consolidate import ConsolidatedModel
from moe_fragment.checkpoint.format import Checkpoint, CheckpointError, checkpoint_path, saved_steps


def open_checkpoints(run: Path, step: int | None = None) -> dict[str, Checkpoint]:
    """Open every cluster's checkpoint at `step`, by default the latest common one, or raise `CheckpointError`."""
    directories = sorted(path.parent for path in run.glob("*/checkpoints"))
    if not directories:
        raise CheckpointError(
            f"{run}: no checkpoints found; pass the run directory, which has one subdirectory per cluster"
        )
    steps = {directory.name: saved_steps(directory) for directory in directories}
    steps = {name: saved for name, saved in steps.items() if saved} or steps
    for name in _dropped_clusters(run, steps, step):
        steps.pop(name, None)
    common = set.intersection(*map(set, steps.values()))
    if step is None and not common:
        raise CheckpointError(f"{run}: there is no step that all clusters saved; saved steps: {steps}")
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


def _dropped_clusters(run: Path, steps: Mapping[str, Sequence[int]], step: int | None) -> Sequence[str]:
    """Return the clusters that had left a cross-cluster pipeline at `step`, and whose layers had been reassigned."""
    saved = [
        (number, name) for name, numbers in steps.items() for number in numbers if step in (None, number)
    ]
    if saved:
        number, name = max(saved)
        with suppress(CheckpointError):  # The caller reports the damage if it needs this checkpoint.
            manifest = Checkpoint(checkpoint_path(run / name, number)).manifest
            return manifest.absent if manifest.chain else ()
    return ()


def whole_state(checkpoints: Mapping[str, Checkpoint]) -> dict[str, torch.Tensor]:
    """Load the consolidated fp32 state dict. Raises `CheckpointError` if replicas differ or an expert is missing."""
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
            f"{path}: the checkpoint does not fit {type(model).__name__}; missing or mismatched: {wrong[:3]}"
        )
