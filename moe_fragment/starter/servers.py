"""Says which inference servers will run the export of a new model."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

from moe_fragment.data.tokenizer import is_own_tokenizer, run_tokenizer
from moe_fragment.export.serving.support import Support, TokenizerTraits, server_support
from moe_fragment.models.configuration import FragmentMoeConfig
from moe_fragment.models.transformers_equivalent import transformers_equivalent
from moe_fragment.prose import join_names
from moe_fragment.settings.data import BYTES
from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.model_builder import configuration_of


def describe_servers(recipe: Recipe) -> str:
    """Return a phrase such as `in transformers and vLLM, but not in SGLang or llama.cpp`."""
    config = configuration_of(recipe)
    if isinstance(config, FragmentMoeConfig):
        with suppress(ValueError):
            config, _ = transformers_equivalent(config)
    tokenizer = TokenizerTraits(
        is_own=recipe.data.tokenizer == BYTES or is_own_tokenizer(Path(recipe.data.tokenizer)),
        added_tokens=run_tokenizer(recipe.data).get_added_vocab(),
    )
    support = server_support(
        config.to_dict(),
        MODEL_FOR_CAUSAL_LM_MAPPING_NAMES.get(config.model_type, config.model_type),
        has_head=True,
        tokenizer=tokenizer,
    )
    able = [_describe(server, entry) for server, entry in support.items() if not entry.obstacle]
    unable = " or ".join(server for server, entry in support.items() if entry.obstacle)
    return f"in {join_names(['transformers', *able])}{f', but not in {unable}' if unable else ''}"


def _describe(server: str, support: Support) -> str:
    remark = "with the export's plugin" if support.needs_plugin else support.condition
    return f"{server} ({remark})" if remark else server
