"""Prepares the hashes with which joining clusters check that they tokenize alike.

Each hash gets a readable name, so that an error message can say what differs.
"""

from __future__ import annotations

from typing import Any

from transformers import PreTrainedTokenizerBase

from moe_fragment.data.corpus import stable_hash
from moe_fragment.data.tokenizer import tokenizer_fingerprint
from moe_fragment.settings.recipe import Recipe

_REVISION_HINT = (
    " (if it changed on the hub, download the revision that the run began with, and set this field to that "
    "directory on the cluster without checkpoints)"
)


def joining_facts(recipe: Recipe, tokenizer: PreTrainedTokenizerBase) -> dict[str, Any]:
    """Return the values that clusters compare on joining. Their keys appear in the error message.

    The datasets are compared later, by `agree_on_data`.
    """
    hint = _REVISION_HINT if recipe.model.pretrained else ""
    facts: dict[str, Any] = {}
    if recipe.model.pretrained:
        facts["recipe model.pretrained"] = "set"  # paths may differ; `agree_on_base` compares the content
        facts["recipe model.adapter"] = recipe.model.adapter and "set"
    return facts | {
        f"data.tokenizer{hint}": tokenizer_fingerprint(tokenizer),
        f"data.chat_template{hint}": stable_hash(tokenizer.chat_template),
    }
