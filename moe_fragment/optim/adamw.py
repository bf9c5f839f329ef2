"""torch's AdamW, which on the host takes a flat buffer piece by piece.

Whole, it would go through memory seven times, and allocate two more buffers of that size. Links are idle while a rank
steps. No bit differs: elements do not know of each other.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch.optim.adamw import adamw

HOST_PIECE = 2**17
"""Elements for each thread: with gradients, moments and what is between them, about what its cache holds."""


class AdamW(torch.optim.AdamW):
    """For contiguous parameters, without `amsgrad` and `maximize`."""

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Move all parameters that have a gradient."""
        moved = [
            (group, each) for group in self.param_groups for each in group["params"] if each.grad is not None
        ]
        if closure is not None or not all(parameter.is_cpu for _, parameter in moved):
            return super().step(closure)
        for group, parameter in moved:
            self._step_in_pieces(group, parameter)
        return None

    def _step_in_pieces(self, group: dict[str, Any], parameter: Any) -> None:
        state = self.state[parameter]
        if not state:
            state["step"] = torch.tensor(0.0)
            state["exp_avg"], state["exp_avg_sq"] = torch.zeros_like(parameter), torch.zeros_like(parameter)
        weights, gradients, means, squares = (
            [*whole.view(-1).split(HOST_PIECE * torch.get_num_threads())]
            for whole in (parameter, parameter.grad, state["exp_avg"], state["exp_avg_sq"])
        )
        adamw(
            weights,
            gradients,
            means,
            squares,
            max_exp_avg_sqs=[],
            state_steps=[state["step"].clone() for _ in weights],
            foreach=False,
            amsgrad=False,
            maximize=False,
            beta1=group["betas"][0],
            beta2=group["betas"][1],
            lr=group["lr"],
            weight_decay=group["weight_decay"],
            eps=group["eps"],
        )
        state["step"] += 1
