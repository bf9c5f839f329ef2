"""The FragmentMoe model, and tools that load MoE models and shard their experts over clusters.

Exports are imported lazily. Importing the configuration class does not load the model code. Importing either of them
does not load the networking code.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from moe_fragment.models.configuration import FragmentMoeConfig
    from moe_fragment.models.modeling import FragmentMoeForCausalLM

__all__ = ["FragmentMoeConfig", "FragmentMoeForCausalLM"]

_MODULES = {
    "FragmentMoeConfig": "moe_fragment.models.configuration",
    "FragmentMoeForCausalLM": "moe_fragment.models.modeling",
}


def __getattr__(name: str) -> Any:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(_MODULES[name]), name)
