"""Find the errors in a recipe's model and data that a job would report only after its machines have been rented."""

from __future__ import annotations

import tempfile

from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.model_builder import check_model
from moe_fragment.train.preflight.data_lengths import read_sample

_SAMPLED_ROWS = 200


def check_before_renting(recipe: Recipe) -> list[str]:
    """Check the model, the tokenizer and a sample of local data. Return warnings about the sample's content.

    Raises:
        ConfigError: the run would fail at startup.
    """
    model = recipe.model
    if model.attention == "flash_attention_2":  # only the job's machines need to support it
        model = model.model_copy(update={"attention": "eager"})
    with tempfile.TemporaryDirectory() as empty:  # a local run of the same name is unrelated
        recipe = recipe.model_copy(update={"model": model, "out": empty})
        check_model(recipe, recipe.fleet())
        domains = recipe.data.domains.values()
        if any(domain.source == "hub" or "://" in str(domain.files) for domain in domains):
            return []
        return read_sample(recipe, _SAMPLED_ROWS).report.lines()
