"""DiLoCo's outer optimizer, which updates the global weights (arXiv 2311.08105, algorithm 1).

A pseudo-gradient is the global weights minus a cluster's weights after its local steps. SGD with Nesterov momentum
treats their mean as a gradient. Learning rate 1 without momentum gives parameter averaging (local SGD).
"""

from __future__ import annotations

from dataclasses import dataclass

import torch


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
        if not self.momentum:
            return weights - self.learning_rate * gradient, None
        velocity = gradient.clone() if velocity is None else self.momentum * velocity + gradient
        direction = gradient + self.momentum * velocity if self.nesterov else velocity
        return weights - self.learning_rate * direction, velocity
