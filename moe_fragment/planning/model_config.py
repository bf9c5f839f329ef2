"""Reads the `config.json` of a pretrained model without importing torch or downloading weights."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from moe_fragment.schema import ConfigError, load_json

_CONFIG = "config.json"
_HUB_NAME = re.compile(r"\w[\w.-]*/\w[\w.-]*", re.ASCII)
_EXPERT_COUNT = re.compile(r"(n|num|moe_num)_(routed_|local_)?experts")


def resolve_pretrained(model: str) -> str:
    """Convert the `--model` argument to a value for the `model.pretrained` setting.

    A directory becomes an absolute path. A Hugging Face Hub name is returned unchanged.

    Raises:
        ConfigError: `model` is neither a directory nor a Hub name.
    """
    if os.path.isdir(path := os.path.expanduser(model)):
        return os.path.abspath(path)
    if os.path.exists(path) or not _HUB_NAME.fullmatch(model):
        raise ConfigError(f"--model: expected a model directory or a hub name (OWNER/NAME), got {model!r}")
    return model


def read_model_config(model: str) -> dict[str, Any]:
    """Read a configuration from a JSON file, a model directory or the hub.

    Raises:
        ConfigError: it is missing or is not a JSON object.
    """
    path = Path(os.path.expanduser(model))
    if os.path.isdir(os.path.expanduser(model)):
        path /= _CONFIG
    elif path.suffix.lower() != ".json":
        path = _download_config(resolve_pretrained(model))
    config = load_json(path)
    if not isinstance(config, dict):
        raise ConfigError(
            f"{path}: expected a transformers configuration (a JSON object), got {type(config).__name__}"
        )
    return config


def has_experts(config: Mapping[str, Any]) -> bool:
    """Return whether a configuration, or a nested one such as `text_config`, has several routed experts."""
    for field, value in config.items():
        if isinstance(value, Mapping) and has_experts(value):
            return True
        counts = value if isinstance(value, list) else [value]
        if _EXPERT_COUNT.fullmatch(str(field)) and any(isinstance(n, int) and n > 1 for n in counts):
            return True
    return False


def _download_config(name: str) -> Path:
    from huggingface_hub import hf_hub_download

    try:
        return Path(hf_hub_download(name, _CONFIG))
    except Exception as error:  # the hub client and its HTTP library share no base class
        reason = str(error).strip().partition("\n")[0].partition(". ")[0] or type(error).__name__
        raise ConfigError(
            f"--model: {name!r} is not a directory, and its {_CONFIG} cannot be read from the hub ({reason}); "
            "check the name and the connection, and run `hf auth login` for a private or gated model"
        ) from None
