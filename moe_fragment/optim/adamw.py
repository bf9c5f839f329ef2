"""A bit-identical variant of torch's AdamW that processes CPU buffers in cache-sized chunks.

An unchunked step passes over memory seven times and allocates two full-size temporaries, while the network is idle.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch.optim.adamw import adamw

CPU_CHUNK = 2**17
"""Elements per chunk and thread, chosen so that weights, gradients, moments and temporaries fit in the CPU cache."""


class AdamW(torch.optim.AdamW):
    """AdamW with a chunked CPU step. Requires contiguous parameters; `amsgrad` and `maximize` are not supported."""

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Update all parameters that have a gradient."""
        updates = [
            (group, weight)
            for group in self.param_groups
            for weight in group["params"]
            if weight.grad is not None
        ]
        if closure is not None or not all(parameter.is_cpu for _, parameter in updates):
            return super().step(closure)
        for group, parameter in updates:
            self._step_in_chunks(group, parameter)
        return None

    def _step_in_chunks(self, group: dict[str, Any], parameter: Any) -> None:
        state = self.state[parameter]
        if not state:
            state["step"] = torch.tensor(0.0)
            state["exp_avg"], state["exp_avg_sq"] = torch.zeros_like(parameter), torch.zeros_like(parameter)
        weights, gradients, means, squares = (
            [*tensor.view(-1).split(CPU_CHUNK * torch.get_num_threads())]
            for tensor in (parameter, parameter.grad, state["exp_avg"], state["exp_avg_sq"])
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
