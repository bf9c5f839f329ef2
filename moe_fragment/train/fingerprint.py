"""What clusters must agree on before they train together."""

from __future__ import annotations

import importlib.metadata
from collections.abc import Mapping
from typing import Any

from moe_fragment.settings.recipe import Recipe

_VERSIONS = ("moe_fragment", "torch", "transformers", "deepspeed")
_REVISION_HINT = (
    " (if it changed on the hub, download the revision that the run began with, and set this field to that "
    "directory on the cluster without checkpoints)"
)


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
    facts = recipe.facts()
    if recipe.model.pretrained:
        facts["recipe model.pretrained"] = "set"  # paths may differ; `agree_on_base` compares the content
        hints |= dict.fromkeys(("data.tokenizer", "data.chat_template"), _REVISION_HINT)
    return {
        **facts,
        **{f"version of {name}": version for name, version in versions.items()},
        **{f"{field}{hints.get(field, '')}": digest for field, digest in data.items()},
    }
