"""Master weights, gradients and optimizer for expert parallelism inside a cluster, managed outside DeepSpeed.

Each expert lives on one rank and receives all its tokens there, so its gradient needs no reduction and its state no
partitioning. DeepSpeed would reduce and partition them anyway, and broadcast rank 0's experts to all ranks; its own MoE
layers refuse ZeRO-3.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any

import torch
from torch import nn

from moe_fragment.models.fragmented import Fragmented
from moe_fragment.models.moe_layers import ExpertLayer
from moe_fragment.optim.muon import parameter_group


class LocalExperts:
    """Keeps this rank's trainable experts in flat fp32 buffers and updates them with a separate optimizer.

    `dtype` is the compute precision. `muon_names` lists the expert parameters that Muon updates, which get their own
    buffer and parameter group.
    """

    def __init__(
        self,
        fragmented: Fragmented,
        device: torch.device,
        dtype: torch.dtype,
        *,
        build_optimizer: Callable[[list[dict[str, Any]]], torch.optim.Optimizer],
        weight_decay: float,
        muon_names: Collection[str] = (),
    ) -> None:
        self.fragmented = fragmented
        self._parts: dict[str, tuple[int, slice]] = {}
        sizes: dict[bool, int] = {}
        for name, _, parameter in fragmented.stacked():
            if parameter.requires_grad:
                parameter.data = parameter.data.to(device, dtype)
                start = sizes.setdefault(name in muon_names, 0)
                sizes[name in muon_names] = end = start + parameter.numel()
                self._parts[name] = [*sizes].index(name in muon_names), slice(start, end)
        sizes = sizes or {False: 0}
        self.masters = [nn.Parameter(torch.empty(size, device=device)) for size in sizes.values()]
        # Start from the rounded weights, as DeepSpeed does, so that replicas agree with clusters that use ZeRO.
        for name, _, parameter in self._trained():
            self._part(self.masters, name).copy_(parameter.detach().reshape(-1))
        self.gradients = [torch.zeros_like(master.detach()) for master in self.masters]
        self.accumulators = {
            parameter: self._part(self.gradients, name) for name, _, parameter in self._trained()
        }
        """The range of `gradients` that belongs to each parameter."""
        self.optimizer = build_optimizer(
            [
                parameter_group([master], weight_decay, muon=uses_muon)
                for uses_muon, master in zip(sizes, self.masters, strict=True)
            ]
        )

    def _part(self, buffers: Sequence[torch.Tensor], name: str) -> torch.Tensor:
        buffer, part = self._parts[name]
        return buffers[buffer].detach()[part]

    def _trained(self) -> Iterator[tuple[str, ExpertLayer, nn.Parameter]]:
        return (stack for stack in self.fragmented.stacked() if stack[0] in self._parts)

    def layout(self) -> Iterator[tuple[str, tuple[int, ...], int, int, int]]:
        """Yield where each trainable expert parameter is stored in the fp32 master weight buffers.

        Each item is (name, global expert ids, elements per expert, buffer index, offset in that buffer). One parameter
        holds the weights of several experts, stacked along dimension 0.
        """
        for name, layer, parameter in self._trained():
            buffer, part = self._parts[name]
            yield name, self.fragmented.held(layer), parameter.shape[1:].numel(), buffer, part.start

    def zero_grad(self) -> None:
        """Zero the accumulated gradients."""
        for gradient in self.gradients:
            gradient.zero_()

    @torch.no_grad()
    def publish(self) -> None:
        """Copy the master weights into the model's expert parameters."""
        for name, _, parameter in self._trained():
            parameter.data.copy_(self._part(self.masters, name).view_as(parameter))
