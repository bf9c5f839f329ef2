"""The generation settings of a fine-tuned model."""

from __future__ import annotations

import json
from typing import Any

from transformers import GenerationConfig

from moe_fragment.export.stages import read_own_stages
from moe_fragment.models.pretrained.loading import GENERATION, Pretrained, generation_settings
from moe_fragment.schema import ConfigError

_SAMPLING = {"do_sample": True, "temperature": 0.7, "top_p": 0.9}
"""With greedy decoding, which is transformers' default, a model can repeat a phrase until the token limit."""
_DECODING_FIELDS = frozenset({*_SAMPLING, "top_k", "min_p", "num_beams"})


def generation_config(base: Pretrained, stop_token_id: int | None) -> bytes | None:
    """Return the `generation_config.json` of the continued adapter, or else of the pretrained model.

    `stop_token_id`, which ends the answers in the data, is added to its stop tokens. A model that this package has
    pre-trained also gets sampling defaults for its answers, unless the file already says how to decode.

    Raises:
        ConfigError: the file is not valid JSON.
    """
    original = _initial_settings(base)
    if stop_token_id is None:
        return original
    settings = _parse(base, original)
    changes: dict[str, Any] = {}
    stops = _as_list(settings.get("eos_token_id"))
    if stop_token_id not in stops:
        changes["eos_token_id"] = [*stops, stop_token_id]
    if _DECODING_FIELDS.isdisjoint(settings) and read_own_stages(base.source):
        changes |= _SAMPLING
    if not changes:
        return original
    settings.pop("_from_model_config", None)  # allows transformers to rebuild the settings from config.json
    return (json.dumps(settings | changes, indent=2) + "\n").encode()


def stop_ids(base: Pretrained) -> list[int]:
    """Return the stop tokens in the pretrained model's `generation_config.json` and `config.json`."""
    settings = _parse(base, _initial_settings(base))
    return _as_list(settings.get("eos_token_id")) + _as_list(getattr(base.config, "eos_token_id", None))


def _initial_settings(base: Pretrained) -> bytes | None:
    adapter = base.adapter
    own = None if adapter is None else generation_settings(adapter.name, adapter.source.revision)
    return own or generation_settings(base.name, base.source.revision)


def _parse(base: Pretrained, content: bytes | None) -> dict[str, Any]:
    try:
        return dict(json.loads(content or GenerationConfig.from_model_config(base.config).to_json_string()))
    except json.JSONDecodeError as error:
        raise ConfigError(f"model.pretrained: {base.name!r} has an invalid {GENERATION} ({error})") from None


def _as_list(ids: int | list[int] | None) -> list[int]:
    return [ids] if isinstance(ids, int) else ids or []
