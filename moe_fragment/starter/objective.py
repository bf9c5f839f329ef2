"""Chooses between supervised fine-tuning and DPO, and the learning rate that suits each."""

from __future__ import annotations

from moe_fragment.data.lengths import holds_pairs
from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe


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


def default_learning_rate(recipe: Recipe) -> float:
    """Return the usual peak learning rate. DPO must keep the model close to its reference, so it needs less."""
    uses_lora = recipe.model.lora is not None
    if recipe.data.has_pairs:
        return 1e-5 if uses_lora else 1e-6
    return 2e-4 if uses_lora else 1e-5
