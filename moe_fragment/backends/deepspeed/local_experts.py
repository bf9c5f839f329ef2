"""Experts that one rank of a cluster holds alone: master weights, gradients and optimizer, out of DeepSpeed's sight.

Where a cluster's experts are spread over its ranks, each gets the gradient of every token where it lives, so there is
nothing to reduce, and nobody else to partition its state with. DeepSpeed would do both, or refuse (its own MoE under
ZeRO-3), and would broadcast the first rank's experts to all.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any

import torch
from torch import nn

from moe_fragment.models.fragment import ExpertLayer, Fragmented
from moe_fragment.optim.muon import parameter_group


class LocalExperts:
    """Flat fp32 buffers for all that are trained, experts one after the other.

    Args:
        fragmented: a model whose experts are spread over the cluster's ranks.
        device: where they are trained.
        dtype: in which they compute.
        optimize: makes an optimizer of parameter groups.
        weight_decay: of all.
        turned: names of stacks that `optimize` is to treat as matrices; they have a buffer of their own.
    """

    def __init__(
        self,
        fragmented: Fragmented,
        device: torch.device,
        dtype: torch.dtype,
        *,
        optimize: Callable[[list[dict[str, Any]]], torch.optim.Optimizer],
        weight_decay: float,
        turned: Collection[str] = (),
    ) -> None:
        self.fragmented = fragmented
        self._parts: dict[str, tuple[int, slice]] = {}
        sizes: dict[bool, int] = {}
        for name, _, parameter in fragmented.stacked():
            if parameter.requires_grad:
                parameter.data = parameter.data.to(device, dtype)
                at = sizes.setdefault(name in turned, 0)
                sizes[name in turned] = end = at + parameter.numel()
                self._parts[name] = [*sizes].index(name in turned), slice(at, end)
                parameter.register_post_accumulate_grad_hook(self._collector(name))
        sizes = sizes or {False: 0}
        self.masters = [nn.Parameter(torch.empty(size, device=device)) for size in sizes.values()]
        # From rounded weights, as DeepSpeed's, so that copies of an expert agree whoever trains them.
        for name, _, parameter in self._trained():
            self._part(self.masters, name).copy_(parameter.detach().reshape(-1))
        self.gradients = [torch.zeros_like(master.detach()) for master in self.masters]
        self.optimizer = optimize(
            [
                parameter_group([master], weight_decay, turned=is_turned)
                for is_turned, master in zip(sizes, self.masters, strict=True)
            ]
        )

    def _part(self, buffers: Sequence[torch.Tensor], name: str) -> torch.Tensor:
        buffer, part = self._parts[name]
        return buffers[buffer].detach()[part]

    def gradient(self, name: str) -> torch.Tensor:
        """What has been collected for a stack, flat."""
        return self._part(self.gradients, name)

    def _collector(self, name: str) -> object:
        def collect(parameter: torch.Tensor) -> None:
            assert parameter.grad is not None
            self.gradient(name).add_(parameter.grad.reshape(-1))
            parameter.grad = None

        return collect

    def _trained(self) -> Iterator[tuple[str, ExpertLayer, nn.Parameter]]:
        return (stack for stack in self.fragmented.stacked() if stack[0] in self._parts)

    def layout(self) -> Iterator[tuple[str, tuple[int, ...], int, int, int]]:
        """Name of each stack, global ids of its experts, elements of one, their buffer, and where they begin in it."""
        for name, layer, parameter in self._trained():
            buffer, part = self._parts[name]
            yield name, self.fragmented.held(layer), parameter.shape[1:].numel(), buffer, part.start

    def step(self) -> None:
        """Update by the gradients there are; then the next step's are collected."""
        for master, gradient in zip(self.masters, self.gradients, strict=True):
            master.grad = gradient
        self.optimizer.step()
        for master in self.masters:
            master.grad = None
        self.forget()
        self.publish()

    def forget(self) -> None:
        """Begin to collect gradients anew."""
        for gradient in self.gradients:
            gradient.zero_()

    @torch.no_grad()
    def publish(self) -> None:
        """Make the model's experts follow the master weights."""
        for name, _, parameter in self._trained():
            parameter.data.copy_(self._part(self.masters, name).view_as(parameter))
