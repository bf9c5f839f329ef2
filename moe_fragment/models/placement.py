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
    """Return the expert count and the MoE layer indices of an unsharded model.

    The result is `{"num_experts": experts per layer, "layers": layer indices}`. Raises `ConfigError` if the model has
    no MoE layers.
    """
    layers = _layers(model)
    return {"num_experts": layers[0].module.num_experts, "layers": [layer.index for layer in layers]}


def place_model(model: Any, config: FleetConfig, topology: Topology) -> Placement:
    """Assign the model's experts to clusters. Raises `ConfigError` if the placement does not fit the model."""
    model_routers = routers(model)
    return config.place(
        topology, **experts_of(model), top_k=model_routers[0].top_k if model_routers else None
    )


def split_group_warning(model: Any, placement: Placement) -> str | None:
    """Return a warning if the model uses group-limited routing and the placement splits a group across clusters."""
    config = model.config.get_text_config(decoder=True)
    groups, chosen = (getattr(config, field, None) or 1 for field in ("n_group", "topk_group"))
    if chosen == groups or placement.num_experts % groups:
        return None
    for held in placement.layers.values():
        for cluster, experts in zip(placement.clusters, held, strict=True):
            if splits_groups(experts, placement.num_experts, groups):
                return (
                    f"tokens choose experts from {chosen} of {groups} groups (model.config.topk_group), but cluster "
                    f"{cluster} holds only part of a group; place whole groups to reduce dispatch traffic"
                )
    return None


def _layers(model: Any) -> tuple[ExpertLayer, ...]:
    try:
        return placeable_layers(model)
    except ValueError as error:
        raise ConfigError(f"model.architecture: {error}") from None
