"""Summarizes a checkpoint's manifest for the catalog."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from pydantic import TypeAdapter

from moe_fragment.catalog.identity import Identity
from moe_fragment.catalog.parts import held_parts, layer_parts, layout_of, named_parts, short_hash
from moe_fragment.catalog.pieces import Contents
from moe_fragment.placement import Placement
from moe_fragment.run_directory import DamagedError

IDENTITY = TypeAdapter(Identity)
_CONTENTS = TypeAdapter(Contents)


def pretrained_base(fingerprint: str) -> str:
    """Return `Identity.base` for a pretrained model whose files have `fingerprint`."""
    return f"files:{fingerprint}"


def is_asynchronous(sync: Mapping[str, Any]) -> bool:
    """Return whether the `sync` field of a manifest was written by an asynchronous run."""
    return sync.get("pushed") is not None


def describe_manifest(fields: Mapping[str, Any], where: object) -> Contents:
    """Summarize the `fields` of a manifest. If they are invalid, raise a `DamagedError` that names `where`."""
    try:
        return _describe(fields)
    except (ValueError, KeyError, TypeError, AttributeError, OverflowError) as error:
        reason = str(error).partition("\n")[0]
        raise DamagedError(f"{where}: invalid checkpoint manifest: {reason}") from None


def _describe(fields: Mapping[str, Any]) -> Contents:
    placement = Placement.from_dict(fields["placement"])
    pipeline_layers = fields.get("chain", {})
    absent = fields.get("absent", [])
    changes = fields.get("topology_changes", [])
    identity = IDENTITY.validate_python(fields.get("identity", {}))
    if not identity.base and fields.get("base"):
        identity = replace(identity, base=pretrained_base(fields["base"]["fingerprint"]))
    held = held_parts(placement, pipeline_layers, [fields["cluster"]])
    parts = held if pipeline_layers else named_parts(fields["sizes"], placement.num_experts)
    model = held_parts(placement, pipeline_layers, placement.clusters)
    for layer in placement.layers:
        experts = layer_parts(layer, placement.num_experts)
        if held & experts and not parts & experts:  # checkpoints omit frozen parameters
            model &= ~experts
    is_synced = fields["sync"].get("ended", True)
    # Releases without run IDs did not record that asynchronous clusters save on their own timers.
    is_saved_alone = fields.get(
        "saved_alone", is_asynchronous(fields["sync"]) and not is_synced and not identity.run
    )
    health = fields.get("health", {})
    validation = fields.get("validation", {})
    summary = {
        "cluster": fields["cluster"],
        "step": fields["step"],
        "identity": identity,
        "clusters": placement.clusters,
        "absent": absent,
        "former": sorted({name for change in changes for name in change["before"]}),
        "topology_changes": len(changes),
        "layout": layout_of(placement, pipeline_layers),
        "parts": parts,
        "trained": held_parts(placement, pipeline_layers, set(placement.clusters) - set(absent)),
        "model": model,
        "outer_step": short_hash(fields.get("merged_by")),
        "is_synced": is_synced,
        "is_saved_alone": is_saved_alone,
        "is_masked": fields.get("masked", False),
        "is_asynchronous": is_asynchronous(fields["sync"]),
        "is_pipeline": bool(pipeline_layers),
        "has_user_state": bool(fields.get("user_state")),
        "corruption": health.get("corruption", ""),
        "divergence": health.get("divergence", ""),
        "evaluation": fields.get("evaluation"),
        "best": validation.get("best"),
        "best_steps": validation.get("best_steps", ()),
        "milestones": fields.get("milestones", ()),
        "first_saved_steps": [*fields.get("first_saved_steps", {}).items()],
    }
    return _CONTENTS.validate_python(summary)
