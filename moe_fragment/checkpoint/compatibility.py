"""Checks that a checkpoint matches the cluster, expert placement and model that load it."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping
from typing import Any

from moe_fragment.checkpoint.format import Checkpoint, CheckpointError
from moe_fragment.placement import Placement

_IGNORED_FIELDS = re.compile(
    r"_name_or_path|transformers_version|dtype|use_cache|.*dropout|.*_coef|router_bias_update_rate|output_.*"
)
"""Model configuration fields that may change on resume, because they do not affect the model's outputs."""

_LEGACY_DEFAULTS = {"n_group": 1, "topk_group": 1, "decoder_sparse_step": 1, "moe_shortcut": 0}
"""Implied values of the FragmentMoe configuration fields that older checkpoints lack."""

_POSITION_LIMIT = "max_position_embeddings"
_CONTEXT_FIELDS = (_POSITION_LIMIT, "rope_parameters")


def check_compatible(
    checkpoint: Checkpoint,
    cluster: str,
    placement: Placement | None,
    sizes: Mapping[str, int],
    model: Mapping[str, Any],
) -> None:
    """Raise `CheckpointError` if a checkpoint belongs to another cluster, expert placement or model.

    `sizes` maps the current model's parameter names to their element counts. `model` is the current transformers
    configuration.

    Pass `placement=None` to accept any expert placement. Parameters that exist only in the checkpoint or only in the
    model are then ignored.
    """
    manifest = checkpoint.manifest
    if manifest.cluster != cluster:
        raise CheckpointError(
            f"{checkpoint.path}: was written by cluster {manifest.cluster}, not {cluster}; move the "
            f"checkpoint to the run directory of {manifest.cluster}"
        )
    if placement is not None and manifest.placement != placement:
        raise CheckpointError(
            f"{checkpoint.path}: was written under a different expert placement; "
            "restart all clusters with the same placement settings"
        )
    for name in sorted({*sizes, *manifest.sizes}):
        saved, current = manifest.sizes.get(name), sizes.get(name)
        if saved != current and (placement is not None or (saved and current)):
            raise CheckpointError(
                f"{checkpoint.path}: belongs to a different model: {name} has {saved or 'no'} elements in the "
                f"checkpoint, {current or 'none'} in this run; restore the model settings or use a new run name"
            )
    if differs := resume_mismatch(manifest.model, model):
        raise CheckpointError(f"{checkpoint.path}: {differs}; restore that setting or use a new run name")


def resume_mismatch(saved: Mapping[str, Any], current: Mapping[str, Any]) -> str:
    """Like `config_mismatch`, but a run may raise its position limit, and change its rotary embedding with that."""
    if (current.get(_POSITION_LIMIT) or 0) > (saved.get(_POSITION_LIMIT) or math.inf):
        saved = {field: value for field, value in saved.items() if field not in _CONTEXT_FIELDS}
        current = {field: value for field, value in current.items() if field not in _CONTEXT_FIELDS}
    return config_mismatch(saved, current)


def config_mismatch(saved: Mapping[str, Any], current: Mapping[str, Any]) -> str:
    """Describe the first significant difference between two model configurations, or return an empty string."""
    normalized = json.loads(json.dumps(current, default=str))
    for field in sorted({*normalized, *saved}):
        value = normalized.get(field)
        saved_value = saved.get(field, _LEGACY_DEFAULTS.get(field) if field in normalized else None)
        if saved_value != value and not _IGNORED_FIELDS.fullmatch(field):
            return f"belongs to a different model: {field} is {saved_value!r} in the checkpoint, {value!r} in this run"
    return ""
