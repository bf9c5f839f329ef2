"""Edits `config.json` as plain data, so that keys which transformers would rename or drop are preserved."""

from __future__ import annotations

import contextlib
import inspect
import math
import re
from collections.abc import Iterable, Mapping
from copy import deepcopy
from typing import Any

import transformers
from transformers import CONFIG_MAPPING
from transformers.models.auto.modeling_auto import (
    MODEL_FOR_CAUSAL_LM_MAPPING_NAMES,
    MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES,
)

from moe_fragment.models.pretrained.multimodal import text_config
from moe_fragment.schema import ConfigError

Json = dict[str, Any]

_ROPE_SCALARS = ("rope_theta", "partial_rotary_factor")
_ROPE_FIELDS = {*_ROPE_SCALARS, "rope_scaling", "rope_parameters"}
_FIXED = {"model_type", "architectures", "dtype", "torch_dtype", "quantization_config", "tie_word_embeddings"}
_NOT_PER_LAYER = re.compile(r"architectures|mlp_only_layers|time_step_limit|.*_(ids?|idxs|indices)")
_FP32_MAX = 3.4e38
_MTP_COUNTS = ("num_nextn_predict_layers", "num_mtp_layers", "mtp_num_hidden_layers", "num_mtp_modules")


def native_model_type(content: Json) -> str | None:
    """Return the model type under which transformers implements a `config.json`, or None if it has no such class.

    Some checkpoints have a type of their own but name a known class in `architectures`, by which inference servers
    select the model. Kimi-K2, for example, is a `DeepseekV3ForCausalLM`.
    """
    model_type = content.get("model_type")
    if isinstance(model_type, str) and model_type in CONFIG_MAPPING:
        return model_type
    architectures = content.get("architectures")
    if not isinstance(architectures, list):
        return None
    is_multimodal = text_section(content) is not content
    classes = (
        MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES if is_multimodal else MODEL_FOR_CAUSAL_LM_MAPPING_NAMES
    )
    for architecture in classes.values():
        if architecture in architectures:
            return str(getattr(transformers, architecture).config_class.model_type)
    return None


def as_native(content: Json) -> Json:
    """Return a copy of a `config.json` that transformers runs without remote code, or raise `ValueError`."""
    model_type = native_model_type(content)
    if model_type is None:
        raise ValueError(
            f"transformers {transformers.__version__} has no class for the model type {content.get('model_type')!r} "
            f"or the architectures {content.get('architectures') or []}, and a repository's own model code is never "
            "run; choose another model, or a release of transformers that has this one"
        )
    content = deepcopy(content) | {"model_type": model_type}
    limits = text_section(content).get("time_step_limit")
    if isinstance(limits, list) and limits and isinstance(limits[-1], float) and limits[-1] > _FP32_MAX:
        limits[-1] = (
            math.inf
        )  # Nemotron 3 Ultra writes 1e308, to which torch refuses to clamp an fp32 tensor.
    return content


def parse_config(content: Json) -> Any:
    """Build the transformers configuration from the content of a `config.json`, without running remote code."""
    content = as_native(content)
    return CONFIG_MAPPING[content["model_type"]].from_dict(content)


def causal_lm_config(content: Json) -> Any:
    """Return the configuration of the model that is trained, which `AutoModelForCausalLM.from_config` accepts.

    For a multimodal `config.json`, that is its text model.

    Raises:
        ValueError: transformers has no such model.
    """
    config = parse_config(content)
    return config if text_section(content) is content else text_config(config)


def text_section(content: Json) -> Json:
    """Return the part of a `config.json` that describes the text model."""
    return content.get("text_config") or content


def check_fields(family: Any, fields: Iterable[str]) -> None:
    """Raise a ConfigError for a `model.config` field that this configuration class would ignore."""
    # Attention reads head_dim even in families that do not declare it.
    known = {*inspect.signature(family).parameters, "head_dim"}
    known |= {*family.attribute_map, *family.attribute_map.values()}
    with contextlib.suppress(Exception):  # the defaults of some families are inconsistent
        known |= family().to_dict().keys()
    if "rope_parameters" in known:
        known |= {"rope_theta", "rope_scaling"}
    for field in fields:
        if field not in known and not _is_converted(family, field):
            raise ConfigError(
                f"model.config.{field}: unknown field of {family.model_type} model configurations"
            )


def _is_converted(family: Any, field: str) -> bool:
    """Return whether the configuration class `family` reads `field` from its `**kwargs`.

    Classes do this to accept names that are not in their signature, such as those of transformers 4.
    """
    try:
        source = inspect.getsource(family)
    except OSError, TypeError:
        return False
    return re.search(rf'kwargs\.(get|pop|setdefault)\(\s*"{re.escape(field)}"', source) is not None


def apply_overrides(content: Json, overrides: Mapping[str, Any]) -> Json:
    """Return a copy of a `config.json` with its native model type, and overrides applied to its text model.

    Raises:
        ConfigError: an override is invalid.
    """
    content = as_native(content)
    if not overrides:
        return content
    section, config = text_section(content), parse_config(content).get_text_config(decoder=True)
    # Nemotron 3 derives its number of layers from a list, which `_cut_layers` shortens.
    check_fields(type(config), (field for field in overrides if field != "num_hidden_layers"))
    for field, value in overrides.items():
        if field in _FIXED and value != section.get(field, getattr(config, field, None)):
            raise ConfigError(f"model.config.{field}: cannot be changed for a pretrained model; remove it")
        target = config.attribute_map.get(field, field)
        names = [name for name in section if config.attribute_map.get(name, name) == target]
        section.update(dict.fromkeys(names or [field], deepcopy(value)))
    if overrides.keys() & _ROPE_FIELDS and getattr(config, "rope_parameters", None):
        _override_rope(section, config.rope_parameters, overrides)
    if "num_hidden_layers" in overrides:
        _cut_layers(section, config.num_hidden_layers, overrides["num_hidden_layers"])
    return content


def _override_rope(section: Json, original: Json, overrides: Mapping[str, Any]) -> None:
    """Apply the RoPE settings in `overrides` to a `config.json` section, in place.

    Transformers 4 and 5 store RoPE settings under different keys. Both sets of keys are updated, because an old value
    under either could take precedence over the override.
    """
    if "rope_theta" not in original:
        for field in overrides.keys() & _ROPE_FIELDS - {"rope_parameters"}:
            raise ConfigError(
                f"model.config.{field}: this model sets RoPE per layer type; "
                "set model.config.rope_parameters instead"
            )
        section.pop("rope_scaling", None)
        return
    rope = dict(original)
    for field in ("rope_parameters", "rope_scaling"):
        if field in overrides:
            kept = {key: value for key, value in rope.items() if key in _ROPE_SCALARS or "mrope" in key}
            rope = kept | (overrides[field] or {})
    rope |= {field: overrides[field] for field in _ROPE_SCALARS if field in overrides}
    rope.setdefault("rope_type", rope.get("type", "default"))
    section.update(_version_4_rope(rope))
    if "rope_parameters" in section:
        section["rope_parameters"] = rope


def _cut_layers(section: Json, layers: int, kept: Any) -> None:
    if not isinstance(kept, int) or not 1 <= kept <= layers:
        raise ConfigError(
            f"model.config.num_hidden_layers: expected an integer from 1 to {layers} (the pretrained model's layer "
            f"count), got {kept!r}"
        )
    for key, value in section.items():
        if isinstance(value, list) and len(value) == layers and not _NOT_PER_LAYER.fullmatch(key):
            section[key] = value[:kept]
        elif isinstance(value, str) and len(value) == layers and key.endswith("_pattern"):
            section[key] = value[:kept]  # one letter per layer, as in Nemotron 3
    if kept < layers:
        remove_mtp_layers(section)


def remove_mtp_layers(section: Json) -> None:
    """Set the number of multi-token-prediction layers to 0 in a `config.json` section, in place.

    Use this when the model's weights omit those layers, so that the config matches the weights.
    """
    section.update({key: 0 for key in _MTP_COUNTS if section.get(key)})


def add_version_4_keys(content: Json) -> None:
    """Add the keys that transformers 4 reads to a `config.json` that transformers 5 wrote.

    Version 4 ignores `rope_parameters` and renamed fields, and silently uses its defaults in their place.
    """
    section, config = text_section(content), parse_config(content).get_text_config(decoder=True)
    added: Json = {}
    if "rope_theta" in (section.get("rope_parameters") or {}):
        # Version 5 prefers `rope_scaling`, and would then lose what a class derives, such as Mistral 4's rotary factor.
        derived = {key: value for key, value in config.rope_parameters.items() if key in _ROPE_SCALARS}
        added |= _version_4_rope(derived | section["rope_parameters"])
    declared = inspect.signature(type(config)).parameters
    for alias, name in config.attribute_map.items():
        if alias in declared and name in section and name not in _MTP_COUNTS:
            added[alias] = section[name]
    section.update(added | section)
    # Version 4 reads the inner key, and version 5 the outer key.
    if "tie_word_embeddings" in content.keys() & section.keys():
        section["tie_word_embeddings"] = content["tie_word_embeddings"]
    if config.model_type == "granitemoehybrid" and section.get("layer_types"):
        # Version 5 reads both spellings.
        names = {"linear_attention": "mamba", "full_attention": "attention"}
        section["layer_types"] = [names.get(name, name) for name in section["layer_types"]]


def _version_4_rope(rope: Json) -> Json:
    scaling = {key: value for key, value in rope.items() if key not in _ROPE_SCALARS}
    is_default = all(value == "default" for value in scaling.values())
    scalars = {key: rope[key] for key in _ROPE_SCALARS if key in rope}
    return scalars | {"rope_scaling": None if is_default else scaling}
