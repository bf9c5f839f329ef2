"""Lets MoE blocks that multiply their input by noise in place, as those of Mixtral and Phi-MoE do, run under ZeRO-3.

ZeRO-3's hooks replace the input of every module with an alias. Autograd either refuses to modify that alias, or leaves
the noise out of the gradients of the original's other consumers.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import deepspeed
import torch
from torch import nn

from moe_fragment.models.moe_layers import is_experts_module

_JITTER_ATTRIBUTES = ("jitter_noise", "input_jitter_noise", "moe_jitter_eps")


def isolate_input_jitter(model: nn.Module) -> None:
    """Give each MoE block with input jitter a copy of its input, and no hooks inside. Call this before `initialize`."""
    for block in model.modules():
        if any(map(is_experts_module, block.children())) and any(map(_has_jitter, block.modules())):
            deepspeed.utils.set_z3_leaf_module(block, True)
            block.forward = partial(_forward_on_copy, block.forward)


def _has_jitter(module: nn.Module) -> bool:
    return any(getattr(module, name, None) for name in _JITTER_ATTRIBUTES)


def _forward_on_copy(
    forward: Callable[..., Any], hidden_states: torch.Tensor, *args: Any, **kwargs: Any
) -> Any:
    return forward(hidden_states.clone(), *args, **kwargs)
