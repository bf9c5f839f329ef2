"""The generation settings of a fine-tuned model."""

from __future__ import annotations

import json
from typing import Any

from transformers import GenerationConfig

from moe_fragment.data.chat import ExampleEncoder
from moe_fragment.data.domains import ExampleDomain
from moe_fragment.data.mixture import ClusterData
from moe_fragment.models.pretrained.loading import GENERATION, Pretrained, generation_settings
from moe_fragment.schema import ConfigError


def generation_config(base: Pretrained, data: ClusterData) -> bytes | None:
    """Return the pretrained model's `generation_config.json`.

    The token that ends the answers in `data` is added as a stop token.

    Raises:
        ConfigError: the file is not valid JSON.
    """
    original = generation_settings(base.name, base.source.revision)
    if (terminator := answer_end_id(data)) is None:
        return original
    settings = _parse(base, original)
    stops = _as_list(settings.get("eos_token_id"))
    if terminator in stops:
        return original
    settings.pop("_from_model_config", None)  # allows transformers to rebuild the settings from config.json
    return (json.dumps(settings | {"eos_token_id": [*stops, terminator]}, indent=2) + "\n").encode()


def answer_end_id(data: ClusterData) -> int | None:
    """Return the token that ends an answer: the end-of-turn token in chats, and EOS in other examples.

    Return None for plain text, and if the chat template has no such token.
    """
    examples = [domain for domain in data.opened.values() if isinstance(domain, ExampleDomain)]
    if data.config.chat_template is not None or any(domain.is_templated for domain in examples):
        return ExampleEncoder(data.tokenizer).end_of_turn_id()
    return data.tokenizer.eos_token_id if examples else None


def stop_ids(base: Pretrained) -> list[int]:
    """Return the stop tokens in the pretrained model's `generation_config.json` and `config.json`."""
    settings = _parse(base, generation_settings(base.name, base.source.revision))
    return _as_list(settings.get("eos_token_id")) + _as_list(getattr(base.config, "eos_token_id", None))


def _parse(base: Pretrained, content: bytes | None) -> dict[str, Any]:
    try:
        return dict(json.loads(content or GenerationConfig.from_model_config(base.config).to_json_string()))
    except json.JSONDecodeError as error:
        raise ConfigError(f"model.pretrained: {base.name!r} has an invalid {GENERATION} ({error})") from None


def _as_list(ids: int | list[int] | None) -> list[int]:
    return [ids] if isinstance(ids, int) else ids or []
