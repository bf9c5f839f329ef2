"""Explains why transformers cannot build a model from a configuration."""

from __future__ import annotations

import inspect
from copy import deepcopy
from typing import Any

import torch
from transformers import AutoModelForCausalLM

_PROBE = 16
"""Stands in for a missing size or count. As a head size, it must be even and above 2 for rotary embeddings."""


def describe_missing_field(configuration: Any, error: Exception) -> str | None:
    """Name the unset field that has made building the model raise `error`, or return None if there is none.

    Some configuration classes default to None where their model computes with a number, as Hunyuan's does for
    `head_dim`. The error names no field, so each unset field is tried with a value.
    """
    if not isinstance(error, TypeError) or "NoneType" not in str(error):
        return None
    stored = configuration.to_dict()
    for field in inspect.signature(type(configuration)).parameters:
        if field in stored and stored[field] is None and _builds_with(configuration, field):
            return (
                f"the configuration lacks {field}, for which transformers has no default; set "
                f"model.config.{field}, or add the field to config.json"
            )
    return None


def _builds_with(configuration: Any, field: str) -> bool:
    probed = deepcopy(configuration)
    try:
        setattr(probed, field, _PROBE)
        with torch.device("meta"):
            AutoModelForCausalLM.from_config(probed, attn_implementation="eager")
    except Exception:  # Model code can raise any exception type.
        return False
    return True
