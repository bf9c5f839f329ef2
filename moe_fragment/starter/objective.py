"""Chooses the objective from the data, and the settings that suit it."""

from __future__ import annotations

from typing import Any

from moe_fragment.data.lengths import holds_pairs
from moe_fragment.planning.search.fine_tuning import learning_rate_factor
from moe_fragment.planning.search.result import PlanRow
from moe_fragment.schema import ConfigError
from moe_fragment.settings.objectives import SFT
from moe_fragment.settings.recipe import Recipe
from moe_fragment.starter.own_model import OwnModel


def preference_datasets(recipe: Recipe) -> list[str]:
    """Return the datasets that hold preference pairs, except those whose format the user has chosen."""
    names = []
    for name in recipe.data.domains:
        domain = recipe.data.domain(name)
        if "format" in domain.model_fields_set or not domain.may_hold_examples:
            continue
        try:
            if holds_pairs(recipe.data, name):
                names.append(name)
        except ConfigError:
            continue  # Planning reads the same data, and reports the error.
    return names


def default_learning_rate(
    recipe: Recipe, own_model: OwnModel | None = None, steps: int | None = None
) -> float:
    """Return the usual peak learning rate of the recipe's objective, adapted to `steps` on a model of our own."""
    objective = recipe.objective
    rate = objective.full_learning_rate if recipe.model.lora is None else objective.lora_learning_rate
    return rate if own_model is None else own_model.rate_factor(recipe, steps) * rate


def planned_learning_rate(
    recipe: Recipe, row: PlanRow, own_model: OwnModel | None = None, steps: int | None = None
) -> float:
    """Return the usual learning rate, adapted to the sync strategy of the plan `row`."""
    rate = learning_rate_factor(row.job, row.candidate) * default_learning_rate(recipe, own_model, steps)
    return float(f"{rate:.2g}")


def objective_fields(recipe: Recipe) -> dict[str, Any]:
    """Return the `train` fields that show an objective other than the default one, with its own settings."""
    objective = recipe.objective
    if objective == SFT:
        return {}
    return {"objective": objective.name} | {
        name: getattr(recipe.train, name) for name in objective.field_names
    }
