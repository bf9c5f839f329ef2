"""The generation settings of a fine-tuned model."""

from __future__ import annotations

import json

from transformers import GenerationConfig

from moe_fragment.data.chat import ExampleEncoder
from moe_fragment.data.domains import ExampleDomain
from moe_fragment.data.mixture import ClusterData
from moe_fragment.models.pretrained.loading import GENERATION, Pretrained, generation_settings
from moe_fragment.schema import ConfigError


def generation_config(base: Pretrained, data: ClusterData) -> bytes | None:
    """Return the pretrained model's `generation_config.json`.

    For chat training, the end-of-turn token is added as a stop token.

    Raises:
        ConfigError: the file is not valid JSON.
    """
    original = generation_settings(base.name, base.source.revision)
    is_chat = data.config.chat_template is not None or any(
        isinstance(domain, ExampleDomain) and domain.is_templated for domain in data.opened.values()
    )
    if not is_chat or (terminator := ExampleEncoder(data.tokenizer).end_of_turn_id()) is None:
        return original
    try:
        settings = json.loads(original or GenerationConfig.from_model_config(base.config).to_json_string())
    except json.JSONDecodeError as error:
        raise ConfigError(f"model.pretrained: {base.name!r} has an invalid {GENERATION} ({error})") from None
    eos = settings.get("eos_token_id")
    stops = [eos] if isinstance(eos, int) else eos or []
    if terminator in stops:
        return original
    settings.pop("_from_model_config", None)  # allows transformers to rebuild the settings from config.json
    return (json.dumps(settings | {"eos_token_id": [*stops, terminator]}, indent=2) + "\n").encode()
