"""Lists the model families that support sequence packing and attention per document.

Examples packed into one sequence must not see each other. Their `position_ids` restart at 0, and attention either runs
per document or applies the block-diagonal mask that transformers builds from these positions.

Recurrent layers and convolutions restart their state with each document; see `models.attention.recurrent`.

Some families ignore `position_ids` when they build the mask, and others mix tokens in ways of their own, such as key
compression. Information then leaks between examples without any error, so only tested families are listed.
"""

from __future__ import annotations

from importlib import metadata
from typing import Any

from packaging.version import Version

from moe_fragment.data.batch import Layout
from moe_fragment.schema import ConfigError
from moe_fragment.settings.hybrid import MIXERS

PACKABLE = frozenset(
    {
        "aria_text",
        "axk1",
        "beam",
        "cohere2_moe",
        "deepseek_v2",
        "deepseek_v3",
        "dots1",
        "ernie4_5_moe",
        "exaone_moe",
        "flex_olmo",
        "flint",
        "glm4_moe",
        "glm4_moe_lite",
        "granitemoe",
        "granitemoe_swa",
        "granitemoeshared",
        "hunyuan_v1_moe",
        "hy_v3",
        "kolibri1",
        "laguna",
        "longcat_flash",
        "mellum",
        "mimo_v2_flash",
        "minicpm5_moe",
        "minimax_m2",
        "mistral4",
        "mixtral",
        "moe_fragment",
        "olmoe",
        "param2moe",
        "phimoe",
        "qwen2_moe",
        "qwen3_moe",
        "sarvam_mla",
        "sarvam_moe",
        "solar_open",
    }
)
"""Model types that support sequence packing: examples packed into one row do not affect each other's logits."""

PACKABLE_PER_DOCUMENT = frozenset({"afmoe", "gemma4_text", "gpt_oss"})
"""Model types that support sequence packing only with attention per document."""

PACKABLE_WITH_MASK = frozenset({"deepseek_v32", "glm_moe_dsa"})
"""Model types that support sequence packing, and whose sparse attention selects keys within transformers' mask."""

SPARSE_MASK_IGNORES_POSITIONS = Version(metadata.version("transformers")).release >= (5, 26)
"""Whether the installed transformers builds the mask of `PACKABLE_WITH_MASK` without `position_ids`."""

HYBRID = frozenset(MIXERS) - {"qwen4_exp_text"}
"""Model types that combine dense attention with recurrent layers or convolutions."""

PACKABLE_HYBRID = HYBRID - {"minimax"}
"""Hybrid model types that support sequence packing, with attention per document."""

PER_DOCUMENT = PACKABLE | PACKABLE_PER_DOCUMENT | HYBRID
"""Model types whose attention can run per document. The rest need a mask for sparse attention or a position bias."""

LEAKS = {
    "deepseek_v4": "its compressed attention pools keys over windows that span neighbouring examples",
    "minimax": "its lightning attention carries its state from one example to the next",
    "qwen4_exp_text": "its linear attention carries its state from one example to the next",
    **dict.fromkeys(
        ("inkling_text", "inkling2_text", "inkling2_loop_text"),
        "its short convolutions reach into the previous example",
    ),
}
"""Why packed examples influence each other, for the model types where they are known to."""


def packing_obstacle(configuration: Any, attention: str = "sdpa") -> str | None:
    """Return why packed examples would influence each other with this `model.attention`, or None if they would not."""
    model_type = configuration.get_text_config(decoder=True).model_type
    if model_type in PACKABLE:
        return None
    if model_type in PACKABLE_WITH_MASK:
        if SPARSE_MASK_IGNORES_POSITIONS:
            return "since transformers 5.26, its sparse attention also selects keys from earlier examples"
        has_mask = attention in ("sdpa", "eager")
        return (
            None
            if has_mask
            else f"its sparse attention needs a mask, which model.attention: {attention} lacks"
        )
    if model_type not in PACKABLE_PER_DOCUMENT | PACKABLE_HYBRID:
        return LEAKS.get(model_type, "its layers are not known to keep the examples of a sequence apart")
    if model_type == "zaya" and configuration.attention_bias:
        return "with attention_bias, its convolutions read the position before an example"
    if not supports_documents(configuration):
        return (
            "its attention cannot run per example, because it is bidirectional or part of a multimodal model"
        )
    if attention != "sdpa":
        return f"it needs attention per document, which model.attention: {attention} lacks"
    return None


def isolates_examples(configuration: Any, attention: str = "eager") -> bool:
    """Return whether examples packed into one sequence stay independent with this value of `model.attention`."""
    return packing_obstacle(configuration, attention) is None


def supports_documents(configuration: Any) -> bool:
    """Return whether the attention of a model with this configuration can run per document."""
    is_bidirectional = getattr(configuration, "use_bidirectional_attention", None) == "all"
    is_causal = getattr(configuration, "is_causal", True) and not is_bidirectional
    return configuration.model_type in PER_DOCUMENT and is_causal


def batch_layout(configuration: Any, attention: str) -> Layout:
    """Return how a micro-batch arranges its sequences with this value of `model.attention`."""
    # The indexer of sparse attention scores all pairs of tokens in a row, so its rows stay as short as possible.
    if not isolates_examples(configuration, attention) or configuration.model_type in PACKABLE_WITH_MASK:
        return "padded"
    if attention.startswith("flash"):
        return "flat"
    # FragmentMoe's load-balancing loss is per row, so it keeps long sequences in rows of their own.
    if (
        attention == "sdpa"
        and supports_documents(configuration)
        and configuration.model_type != "moe_fragment"
    ):
        return "flat"
    return "auto"


def check_packing(configuration: Any, attention: str = "eager") -> None:
    """Raise a `ConfigError` if packed examples would influence each other."""
    if obstacle := packing_obstacle(configuration, attention):
        alternative = " or model.attention: sdpa" if isolates_examples(configuration, "sdpa") else ""
        raise ConfigError(
            f"data.packing: examples packed into one sequence would influence each other in a "
            f"{configuration.model_type} model: {obstacle}; set data.packing: false{alternative}"
        )
