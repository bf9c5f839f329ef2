"""Applies the `placement` settings to a transformers model."""

from __future__ import annotations

from typing import Any

from moe_fragment.models.moe_layers import ExpertLayer, placeable_layers
from moe_fragment.models.router import routers
from moe_fragment.placement import Placement, splits_groups
from moe_fragment.schema import ConfigError
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.topology import Topology


def experts_of(model: Any) -> dict[str, Any]:
    """`num_experts` of each MoE layer of a whole model, and which `layers` these are.

    Raises:
        ConfigError: it has no experts that can be placed.
    """
    layers = _layers(model)
    return {"num_experts": layers[0].module.num_experts, "layers": [layer.index for layer in layers]}


def place_model(model: Any, config: FleetConfig, topology: Topology) -> Placement:
    """Which cluster holds which expert of the model.

    Raises:
        ConfigError: the model has no experts that can be placed, or the placement does not fit.
    """
    own_routers = routers(model)
    return config.place(topology, **experts_of(model), top_k=own_routers[0].top_k if own_routers else None)


def split_groups(model: Any, placement: Placement) -> str | None:
    """What there is to say where tokens go to the experts of a few groups only, but clusters hold parts of groups."""
    config = model.config.get_text_config(decoder=True)
    groups, chosen = (getattr(config, field, None) or 1 for field in ("n_group", "topk_group"))
    if chosen == groups or placement.num_experts % groups:
        return None
    for held in placement.layers.values():
        for cluster, experts in zip(placement.clusters, held, strict=True):
            if splits_groups(experts, placement.num_experts, groups):
                return (
                    f"tokens choose experts from {chosen} of {groups} groups (model.config.topk_group), but cluster "
                    f"{cluster} holds only a part of one: they travel to more clusters than if it held whole groups"
                )
    return None


def _layers(model: Any) -> tuple[ExpertLayer, ...]:
    try:
        return placeable_layers(model)
    except ValueError as error:
        raise ConfigError(f"model.architecture: {error}") from None
