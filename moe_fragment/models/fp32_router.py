"""Stock routers of families that keep them in fp32, in a model that was cast to bf16 as a whole.

Transformers loads such a model with its routers in fp32, and some families' code relies on it. DeepSpeed casts every
parameter, so that a router then multiplies fp32 vectors by a bf16 weight, which is an error.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

if TYPE_CHECKING:
    from moe_fragment.models.fragment import ExpertLayer


def use_routers_in_fp32(model: Any, layers: Iterable[ExpertLayer]) -> None:
    """Have what stands beside the experts of `layers` find its parameters in fp32 where transformers keeps them so."""
    kept = getattr(model, "_keep_in_fp32_modules_strict", None)
    if not kept:
        return
    pattern = re.compile("|".join(kept).replace("*", ".*"))  # as transformers reads them
    for layer in layers:
        block = layer.name.rpartition(".")[0]
        for path, module in model.get_submodule(block).named_modules(prefix=block):
            own = (name for name, _ in module.named_parameters(recurse=False))
            names = tuple(name for name in own if pattern.search(f"{path}.{name}"))
            if names and module is not layer.module:
                module.forward = partial(_forward, module, names)


def _forward(module: nn.Module, names: Sequence[str], *args: Any, **kwargs: Any) -> Any:
    """A module's own forward, with these parameters in fp32 at least; gradients reach the stored ones."""
    for name in names:
        stored = getattr(module, name)
        module.__dict__[name] = stored.to(torch.promote_types(stored.dtype, torch.float32))
    try:
        return type(module).forward(module, *args, **kwargs)
    finally:
        for name in names:
            del module.__dict__[name]
