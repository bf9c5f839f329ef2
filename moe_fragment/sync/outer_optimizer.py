"""DiLoCo's outer optimizer, which updates the global weights (arXiv 2311.08105, algorithm 1).

A pseudo-gradient is the global weights minus a cluster's weights after its local steps. SGD with Nesterov momentum
treats their mean as a gradient. Learning rate 1 without momentum gives parameter averaging (local SGD).
"""

from __future__ import annotations

from dataclasses import dataclass

import torch

from moe_fragment.codecs.chunks import chunk_buffer, chunks, scalar
from moe_fragment.codecs.staging import to_device
from moe_fragment.sync.sharded.device import pin, staged
from moe_fragment.sync.sharded.vector import chunk_spans


@dataclass(frozen=True)
class OuterSGD:
    """SGD with optional Nesterov momentum on flat fp32 vectors, equivalent to `torch.optim.SGD`."""

    learning_rate: float = 0.7
    momentum: float = 0.9
    nesterov: bool = True

    def step(
        self, weights: torch.Tensor, velocity: torch.Tensor | None, gradient: torch.Tensor
    ) -> tuple[torch.Tensor, torch.Tensor | None]:
        """Return the updated weights and velocity without modifying the inputs, which are fp32 [n].

        The velocity is None before the first step and without momentum.
        """
        weights = weights.clone()
        return weights, self._update(weights, None if velocity is None else velocity.clone(), gradient)

    def step_in_place(
        self, weights: torch.Tensor, velocity: torch.Tensor | None, gradient: torch.Tensor
    ) -> torch.Tensor | None:
        """Update `weights` and `velocity` in place, and return the velocity. All tensors are fp32 [n].

        The velocity is None before the first step, which allocates it, and without momentum.
        """
        if not self.overrides_step:
            return self._update(weights, velocity, gradient)
        # The subclass may keep its inputs, for example the first gradient as the velocity.
        updated, velocity = self.step(weights.clone(), velocity, gradient.clone())
        weights.copy_(updated)
        return velocity

    @property
    def overrides_step(self) -> bool:
        """Whether a subclass defines its own `step`, which is then called once per outer step with whole vectors."""
        return type(self).step is not OuterSGD.step

    def _update(
        self, weights: torch.Tensor, velocity: torch.Tensor | None, gradient: torch.Tensor
    ) -> torch.Tensor | None:
        first, buffer = velocity is None, chunk_buffer(weights)
        if not self.momentum:
            velocity = None
        elif first:
            velocity = gradient.clone()
        momentum, learning_rate = (
            scalar(self.momentum, weights.dtype),
            scalar(self.learning_rate, weights.dtype),
        )
        # Products and sums are separate operators, because fused ones round differently on different CPUs.
        for span, gradient_chunk in chunks(gradient):
            direction, work = gradient_chunk, buffer[: len(gradient_chunk)]
            if velocity is not None:
                direction = velocity[span]
                if not first:
                    direction.mul_(momentum).add_(gradient_chunk)
                if self.nesterov:
                    direction = torch.mul(direction, momentum, out=work).add_(gradient_chunk)
            weights[span].sub_(torch.mul(direction, learning_rate, out=work))
        return velocity


def step_in_chunks(
    optimizer: OuterSGD,
    weights: torch.Tensor,
    velocity: torch.Tensor | None,
    gradient: torch.Tensor,
    device: torch.device,
) -> torch.Tensor | None:
    """Run `optimizer.step_in_place` on host tensors, one chunk at a time on `device`, and return the velocity."""
    if optimizer.overrides_step:
        return optimizer.step_in_place(weights, velocity, gradient)
    result = velocity if optimizer.momentum else None
    if optimizer.momentum and velocity is None:
        result = pin(torch.empty_like(weights), device)
    for span in chunk_spans(slice(0, len(weights))):
        with staged(weights[span], device) as chunk:
            before = None if velocity is None else to_device(velocity[span], device)
            after = optimizer.step_in_place(chunk, before, to_device(gradient[span], device))
        if result is not None and after is not None:
            result[span].copy_(after)
    return result
