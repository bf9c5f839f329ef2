"""Imports what every rank needs. Both fork servers import this module once, so that no forked process has to."""

from __future__ import annotations

import importlib

from moe_fragment.import_speedup import heavy_imports

MODULES = (
    "torch._dynamo",
    "transformers.models.mixtral.modeling_mixtral",
    "transformers.models.qwen3_moe.modeling_qwen3_moe",
    "deepspeed",
    "deepspeed.runtime.zero.muon.muon_optimizer",  # every ZeRO engine imports it, and with it torch._inductor
    "peft",
    "pytest",
    "moe_fragment.train.main",
    "moe_fragment.train.trainer",
)

with heavy_imports():
    for name in MODULES:
        importlib.import_module(name)
