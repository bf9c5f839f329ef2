"""Gives a rank its weights, one parameter after the other, each at once where it stays.

A model is outlined without memory, cut and fragmented; only then does what is left of it get values. Under ZeRO-3 each
parameter is partitioned before the next one is read, so that no rank ever holds more than one of them whole.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import torch
from torch import nn

from moe_fragment.models.fragment import Fragmented
from moe_fragment.models.lora import Adapters, base_name


class Weights(Protocol):
    """The weights of a whole model that is on the meta device, wherever they are."""

    def read(self, name: str, rows: Sequence[int] | None = None) -> torch.Tensor | None:
        """A parameter or buffer, or of a stack these experts; None where the model has the values itself."""


@dataclass(frozen=True)
class AdaptedWeights:
    """The pretrained weights of a model with LoRA adapters, and the initial factors of the adapters."""

    base: Weights | None
    adapters: Adapters
    seed: int

    def read(self, name: str, rows: Sequence[int] | None = None) -> torch.Tensor | None:
        """See `Weights.read`."""
        if name in self.adapters.shapes:
            return self.adapters.initial_factor(name, self.seed, rows)
        return None if self.base is None else self.base.read(base_name(name), rows)


@torch.no_grad()
def fill(
    model: Any,
    weights: Weights | None,
    *,
    device: torch.device,
    dtype: torch.dtype,
    settle: Callable[[nn.Parameter], None] | None = None,
) -> None:
    """Give a model, or what `cut` and `fragment` have left of it, its weights.

    Args:
        model: changed in place; its parameters are other objects afterwards.
        weights: of the whole model; None where it has them.
        device: where they go.
        dtype: of floating-point parameters. Frozen routed experts stay in bf16 where that is exact.
        settle: called with each registered parameter, in an order that all ranks with the same parameters share.
    """
    fragmented: Fragmented | None = getattr(model, "fragmented", None)
    filled: dict[int, nn.Parameter] = {}

    def values(name: str, held: torch.Tensor) -> torch.Tensor:
        rows = fragmented.expert_ids(name) if fragmented is not None else None
        found = weights.read(name, rows) if weights is not None else None
        return held.detach() if found is None else found

    def parameter(name: str, held: nn.Parameter) -> nn.Parameter:
        kind = dtype if held.is_floating_point() else held.dtype
        data = values(name, held).to(device, kind)
        is_expert = fragmented is not None and bool(fragmented.expert_ids(name))
        if is_expert and not held.requires_grad and settle is None:  # ZeRO-3 gathers a module in one dtype
            data = _narrow_losslessly(data)
        made = nn.Parameter(data, requires_grad=held.requires_grad)
        made.__dict__.update(held.__dict__)
        return made

    for path, module in model.named_modules():
        prefix = f"{path}." if path else ""
        for attribute, held in module._parameters.items():
            if held is None:
                continue
            if id(held) not in filled:  # or it is tied to one before
                filled[id(held)] = parameter(prefix + attribute, held)
                if settle is not None:
                    settle(filled[id(held)])
                give_back()
            module._parameters[attribute] = filled[id(held)]
        for attribute, buffer in module._buffers.items():
            if buffer is not None:
                module._buffers[attribute] = values(prefix + attribute, buffer).to(device, buffer.dtype)
    if fragmented is not None and fragmented.parallel is not None:
        for name, layer, held in fragmented.stacked():
            layer.module.__dict__[name.rpartition(".")[2]] = parameter(name, held)
            give_back()


def _narrow_losslessly(weight: torch.Tensor) -> torch.Tensor:
    """Store a frozen weight in bf16 if that changes no value, as for a bf16 checkpoint that is trained in fp32."""
    narrow = weight.bfloat16()
    return narrow if narrow is weight or all(map(torch.equal, narrow, weight)) else weight


def give_back() -> None:
    """Return memory that was freed between what is still held; the C library would keep it."""
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)  # which glibc has
    if trim is not None:
        trim(0)


class PartitionAtOnce:
    """DeepSpeed's ZeRO-3 partition of a parameter, as `fill` wants it; collective over the cluster.

    Args:
        config: of DeepSpeed, complete.
    """

    def __init__(self, config: Mapping[str, Any]) -> None:
        self._config = dict(config)
        self._first: Any = None

    def __call__(self, parameter: nn.Parameter) -> None:
        if self._first is not None:
            self._first.convert_to_zero_parameters([parameter])
            return
        import deepspeed

        holder = nn.Module()
        holder.register_parameter("first", parameter)
        quantized = "zero_quantized_nontrainable_weights"  # which is not read from the configuration
        options = {quantized: bool(self._config["zero_optimization"].get(quantized))}
        deepspeed.zero.Init(module=holder, config_dict_or_path=self._config, **options)
        self._first = parameter
