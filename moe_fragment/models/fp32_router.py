"""Run routers in fp32 in a bf16 model, for the transformers model families that require it.

Transformers loads these routers in fp32, but DeepSpeed casts every parameter. The router would then multiply fp32
activations by a bf16 weight, which raises an error.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

if TYPE_CHECKING:
    from moe_fragment.models.moe_layers import ExpertLayer


def use_routers_in_fp32(model: Any, layers: Iterable[ExpertLayer]) -> None:
    """Make the routers of `layers` compute in fp32 if the model requires it.

    Transformers marks some parameters as fp32-only, but DeepSpeed casts them anyway. Each router is patched to upcast
    these parameters in its forward pass.
    """
    fp32_names = getattr(model, "_keep_in_fp32_modules_strict", None)
    if not fp32_names:
        return
    pattern = re.compile("|".join(fp32_names).replace("*", ".*"))  # Same matching as in transformers.
    for layer in layers:
        block = layer.name.rpartition(".")[0]
        for path, module in model.get_submodule(block).named_modules(prefix=block):
            direct = (name for name, _ in module.named_parameters(recurse=False))
            names = tuple(name for name in direct if pattern.search(f"{path}.{name}"))
            if names and module is not layer.module:
                module.forward = partial(_forward, module, names)


def _forward(module: nn.Module, names: Sequence[str], *args: Any, **kwargs: Any) -> Any:
    """Run `module.forward` with the parameters in `names` upcast to at least fp32.

    The upcast copies are temporary. Gradients flow back to the original parameters.
    """
    for name in names:
        stored = getattr(module, name)
        module.__dict__[name] = stored.to(torch.promote_types(stored.dtype, torch.float32))
    try:
        return type(module).forward(module, *args, **kwargs)
    finally:
        for name in names:
            del module.__dict__[name]
