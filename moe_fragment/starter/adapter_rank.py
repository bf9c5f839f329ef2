"""Chooses the LoRA rank from which `init` starts."""

from __future__ import annotations

from moe_fragment.planning.cost_model.parameters import count_trainable
from moe_fragment.planning.shape import ModelShape
from moe_fragment.settings.recipe import Recipe
from moe_fragment.starter.request import Request
from moe_fragment.train.preflight.planned_recipe import written_fields

DEFAULT_RANK = 4
"""Every routed expert has its own adapter, so a low rank already gives many parameters."""
_MAX_RANK = 16
_SMALL_ADAPTER = 16e6
"""Adapters with this many parameters cost little memory and traffic."""


def default_rank(parameters_per_rank: float) -> int:
    """Double `DEFAULT_RANK` while the adapters stay small, as they do without experts."""
    rank = DEFAULT_RANK
    while rank < _MAX_RANK and 2 * rank * parameters_per_rank <= _SMALL_ADAPTER:
        rank *= 2
    return rank


def with_default_rank(recipe: Recipe, request: Request, shape: ModelShape) -> Recipe:
    """Return the recipe with its default rank, unless the rank is given. `shape` describes `recipe`."""
    lora = recipe.model.lora
    if lora is None or recipe.model.adapter or request.decides("model.lora.r"):
        return recipe
    fields = written_fields(recipe)
    fields["model"]["lora"]["r"] = default_rank(count_trainable(shape).total / lora.r)
    return request.build(fields)
