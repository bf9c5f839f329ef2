"""What clusters must agree on before they train together."""

from __future__ import annotations

import importlib.metadata
from collections.abc import Mapping
from typing import Any

from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.base_model import base_facts

_VERSIONS = ("moe_fragment", "torch", "transformers", "deepspeed")


def joining_facts(recipe: Recipe, data: Mapping[str, str]) -> dict[str, Any]:
    """Recipe, package versions and `ClusterData.facts`, by the name that a refusal gives.

    Builds of a version for other devices, such as torch's `+cpu`, are the same version.
    """
    versions = {name: importlib.metadata.version(name).partition("+")[0] for name in _VERSIONS}
    hints = {
        f"data.domains.{name}": " (the built-in corpus depends on Python's version)"
        if domain.source == "builtin"
        else " (clusters with different files need separate domains in data.mixture)"
        for name, domain in recipe.data.domains.items()
    }
    return {
        **recipe.facts(),
        **{f"version of {name}": version for name, version in versions.items()},
        **base_facts(recipe),
        **{f"{field}{hints.get(field, '')}": digest for field, digest in data.items()},
    }
