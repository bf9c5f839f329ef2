"""Checks that a checkpoint matches the cluster, placement and model that load it."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any

from moe_fragment.checkpoint.format import Checkpoint, CheckpointError
from moe_fragment.placement import Placement

_HARMLESS = re.compile(
    r"_name_or_path|transformers_version|dtype|use_cache|.*dropout|.*_coef|router_bias_update_rate|output_.*"
)
"""Fields of a model's configuration that may change between lives: they leave its outputs as they are."""

_ADDED = {"n_group": 1, "topk_group": 1}
"""Fields that FragmentMoe has got since, which older checkpoints lack, and what they mean there."""


def check_fits(
    checkpoint: Checkpoint,
    cluster: str,
    placement: Placement | None,
    sizes: Mapping[str, int],
    model: Mapping[str, Any],
) -> None:
    """Refuse a checkpoint of another cluster, placement or model.

    Args:
        checkpoint: of this cluster, as its place in the run directory says.
        cluster, placement: of this run; None where another placement will do, and so other experts.
        sizes: elements of every canonical parameter of the model.
        model: its transformers configuration.

    Raises:
        CheckpointError: the first difference.
    """
    manifest = checkpoint.manifest
    if manifest.cluster != cluster:
        raise CheckpointError(f"{checkpoint.path}: was written by cluster {manifest.cluster}, not {cluster}")
    if placement is not None and manifest.placement != placement:
        raise CheckpointError(f"{checkpoint.path}: was written under another placement than the recipe's")
    for name in sorted({*sizes, *manifest.sizes}):
        there, here = manifest.sizes.get(name), sizes.get(name)
        if there != here and (placement is not None or (there and here)):
            raise CheckpointError(
                f"{checkpoint.path}: is of another model than the recipe's: {name} has {there or 'no'} elements there, "
                f"{here or 'none'} here"
            )
    if differs := other_model(manifest.model, model):
        raise CheckpointError(f"{checkpoint.path}: {differs}")


def other_model(there: Mapping[str, Any], here: Mapping[str, Any]) -> str:
    """The first difference that matters between the configurations of a checkpoint's model and of a recipe's; empty if
    there is none.
    """
    now = json.loads(json.dumps(here, default=str))
    for field in sorted({*now, *there}):
        own = now.get(field)
        theirs = there.get(field, _ADDED.get(field) if field in now else None)
        if theirs != own and not _HARMLESS.fullmatch(field):
            return f"is of another model than the recipe's: {field} is {theirs!r} there, {own!r} here"
    return ""
