"""Labels the data fingerprints that clusters compare before training, so that a mismatch gives a clear error."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from moe_fragment.settings.recipe import Recipe

_REVISION_HINT = (
    " (if it changed on the hub, download the revision that the run began with, and set this field to that "
    "directory on the cluster without checkpoints)"
)


def joining_facts(recipe: Recipe, data: Mapping[str, str]) -> dict[str, Any]:
    """Return the data fingerprints that must be equal on all clusters, keyed by the label shown on a mismatch."""
    hints = {
        f"data.domains.{name}": " (the built-in corpus depends on Python's version)"
        if domain.source == "builtin"
        else " (clusters with different files need separate domains in data.mixture)"
        for name, domain in recipe.data.domains.items()
    }
    facts = {}
    if recipe.model.pretrained:
        facts["recipe model.pretrained"] = "set"  # paths may differ; `agree_on_base` compares the content
        hints |= dict.fromkeys(("data.tokenizer", "data.chat_template"), _REVISION_HINT)
    return facts | {f"{field}{hints.get(field, '')}": digest for field, digest in data.items()}
