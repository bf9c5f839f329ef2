"""Resolve `train.overlap: auto` to the options that hide cross-cluster communication behind computation.

The choice depends on the recipe alone, never on a measurement, so it is the same on all clusters and after restarts.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, TypeVar

from moe_fragment.schema import FieldError
from moe_fragment.settings.engine_checks import Engines, check_overlap
from moe_fragment.topology import Topology

if TYPE_CHECKING:
    from moe_fragment.settings.fleet import FleetConfig

# With these values, ranks wait for less than a tenth of a step in `benchmarks.experts.slow_links`.
_MAX_INTERLEAVE = 4
_DELAYED_LAYERS = 4

Config = TypeVar("Config", bound="FleetConfig")


def resolve_overlap(recipe: Config, engines: Engines, topology: Topology) -> Config:
    """Return `recipe` with the options chosen by `train.overlap: auto` filled in.

    These options overlap cross-cluster communication with computation. Each is enabled if the run supports it and would
    benefit. Options that the user set are left unchanged.
    """
    if recipe.train.overlap != "auto" or recipe.chain is not None or len(topology.names) == 1:
        return recipe
    micro_batches = recipe.train.accumulation
    # Interleaving splits a micro-batch by sequences, so further parts would be empty on some rank.
    sequences = min(
        batch * recipe.stages * recipe.tensor_parallel_size(name) // (ranks * micro_batches)
        for name, batch, ranks in zip(topology.names, recipe.batches(topology), topology.sizes, strict=True)
        if batch
    )
    dispatches = recipe.experts.exchange == "tokens" and recipe.placement.policy != "replicated"
    for name, field, value, is_useful in (
        ("experts", "interleave", min(sequences, _MAX_INTERLEAVE), dispatches and sequences > 1),
        ("experts", "ahead", True, dispatches and micro_batches > 1),
        ("experts", "defer", _DELAYED_LAYERS, dispatches and recipe.experts.can_delay_wgrad),
        ("sync", "early", True, recipe.sync.is_gradient),
    ):
        section = getattr(recipe, name)
        if is_useful and field not in section.model_fields_set:
            candidate = recipe.model_copy(update={name: section.model_copy(update={field: value})})
            with suppress(FieldError):
                check_overlap(candidate, engines)
                recipe = candidate
    return recipe


def describe_overlap(recipe: FleetConfig) -> str:
    """Format the settings that overlap communication with computation, for display.

    The result is a comma-separated list of entries such as `experts.interleave=2`.
    """
    experts = recipe.experts
    return (
        f"experts.interleave={experts.interleave}, experts.overlap_forward_backward={experts.ahead}, "
        f"experts.delay_wgrad={experts.defer}, sync.overlap_grad_reduce={recipe.sync.early}"
    ).lower()
