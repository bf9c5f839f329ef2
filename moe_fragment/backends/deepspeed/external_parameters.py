"""Tells ZeRO-3 about parameters that are read outside the forward pass of the module that owns them."""

from __future__ import annotations

from collections.abc import Iterable

import deepspeed
from torch import nn


def gather_with_module(module: nn.Module, parameters: Iterable[nn.Parameter]) -> None:
    """Keep `parameters` gathered during the forward and backward passes of `module`."""
    for parameter in parameters:
        deepspeed.zero.register_external_parameter(module, parameter)
