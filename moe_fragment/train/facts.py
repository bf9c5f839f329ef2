"""What clusters must agree on before they train together."""

from __future__ import annotations

import importlib.metadata
import platform
from typing import Any

from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.base_model import base_facts

_VERSIONS = ("moe_fragment", "torch", "transformers", "deepspeed")


def joining_facts(recipe: Recipe, data: str) -> dict[str, Any]:
    """Recipe, package versions and the data's fingerprint (tokenizer included), by the name that a refusal gives.

    Builds of a version for other devices, such as torch's `+cpu`, are the same version.
    """
    versions = {name: importlib.metadata.version(name).partition("+")[0] for name in _VERSIONS}
    return {
        **recipe.facts(),
        **{f"version of {name}": version for name, version in versions.items()},
        **base_facts(recipe),
        f"data (it depends on Python's version, here {platform.python_version()})": data,
    }
