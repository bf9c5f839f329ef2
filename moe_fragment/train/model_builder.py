"""Describes and validates a recipe's model before `FleetManager.build` builds it."""

from __future__ import annotations

from collections.abc import Hashable
from functools import lru_cache
from glob import glob
from pathlib import Path
from typing import Any

from transformers import PreTrainedTokenizerBase

from moe_fragment.building.base_model import check_same_base, open_base
from moe_fragment.building.checks import check_buildable
from moe_fragment.building.initial_adapter import with_adapter_settings
from moe_fragment.building.models import (
    build_deferred_model,
    build_meta_model,
    build_model,
    model_configuration,
)
from moe_fragment.building.spec import ModelSpec
from moe_fragment.data.chat import ExampleEncoder
from moe_fragment.data.domains import ExampleDomain
from moe_fragment.data.mixture import ClusterData
from moe_fragment.data.shared_cache import file_state
from moe_fragment.data.tokenizer import load_tokenizer, recorded_revisions
from moe_fragment.models.packing import check_packing
from moe_fragment.settings.recipe import Recipe
from moe_fragment.settings.stage import check_same_objective
from moe_fragment.topology import Topology

__all__ = [
    "answer_end_id",
    "build_deferred_model",
    "build_meta_model",
    "build_model",
    "check_model",
    "configuration_of",
    "model_configuration",
]


def configuration_of(recipe: Recipe) -> Any:
    """Return the transformers configuration of a recipe's model. Raises `ConfigError` if it is invalid."""
    if (base := open_base(recipe, recipe.model)) is not None:
        return base.config
    data = recipe.data
    paths = [Path(data.tokenizer, name) for name in sorted(glob("*", root_dir=data.tokenizer))]
    files = tuple(file_state(path) for path in paths if path.is_file())
    return model_configuration(recipe.model, _cached_tokenizer(data.tokenizer, data.trust_remote_code, files))


@lru_cache(maxsize=1)
def _cached_tokenizer(name: str, trust_remote_code: bool, _files: Hashable) -> PreTrainedTokenizerBase:
    """Load a tokenizer again only if its files have changed. `init` asks for a configuration dozens of times."""
    return load_tokenizer(name, trust_remote_code=trust_remote_code)


def _load_tokenizer(recipe: Recipe) -> PreTrainedTokenizerBase:
    data = recipe.data
    revision = recorded_revisions(recipe, recipe.model).get(data.tokenizer)
    return load_tokenizer(data.tokenizer, revision=revision, trust_remote_code=data.trust_remote_code)


def check_model(recipe: Recipe, topology: Topology) -> None:
    """Raise `ConfigError` if the recipe's model cannot be built for this fleet, or does not suit the data."""
    check_same_objective(recipe, recipe.objective.name)
    # A missing or changed model would otherwise be reported as a problem with its tokenizer.
    settings = with_adapter_settings(recipe, recipe.model)
    check_same_base(recipe, settings, open_base(recipe, settings))
    spec = ModelSpec(settings, _load_tokenizer(recipe), trust_remote_code=recipe.data.trust_remote_code)
    configuration = check_buildable(recipe, spec, topology)
    if recipe.data.packing:
        check_packing(configuration, recipe.model.attention)


def answer_end_id(data: ClusterData) -> int | None:
    """Return the token that ends an answer: the end-of-turn token in chats, and EOS in other examples.

    Return None for plain text, and if the chat template has no such token.
    """
    examples = [domain for domain in data.opened.values() if isinstance(domain, ExampleDomain)]
    if data.config.chat_template is not None or any(domain.is_templated for domain in examples):
        return ExampleEncoder(data.tokenizer).end_of_turn_id()
    return data.tokenizer.eos_token_id if examples else None
