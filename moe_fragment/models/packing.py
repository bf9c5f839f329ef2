"""Lists the model families that support sequence packing.

Examples packed into one sequence must not see each other. To separate them, transformers builds a block-diagonal
attention mask from `position_ids`, which restart at 0 for each example.

Some families ignore `position_ids` when they build the mask. Others mix tokens through linear attention, state-space
layers, convolutions or key compression. Information then leaks between examples without any error, so only tested
families are listed.
"""

from __future__ import annotations

from typing import Any

from moe_fragment.schema import ConfigError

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


def isolates_examples(configuration: Any) -> bool:
    """Return whether, in this model, `position_ids` keep examples packed into one sequence from seeing each other."""
    return configuration.get_text_config(decoder=True).model_type in PACKABLE


def check_packing(configuration: Any) -> None:
    """Raise a `ConfigError` if packed examples would influence each other."""
    if not isolates_examples(configuration):
        raise ConfigError(
            f"data.packing: not supported for {configuration.model_type} models, where examples packed "
            "into one sequence might influence each other despite their position_ids; set data.packing: "
            "false"
        )
