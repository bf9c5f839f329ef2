"""torch's AdamW for large flat buffers: fused where rounding may differ, and in chunks elsewhere.

A plain step passes over memory seven times and allocates full-size temporaries, while the network is idle. The fused
kernel needs one pass, but its rounding can depend on an element's position in the buffer. Replicas that are sharded
differently would drift apart, so they take the plain step in chunks, which is bit-identical to torch's.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch.optim.adamw import adamw

from moe_fragment.codecs.staging import is_accelerator

CPU_CHUNK = 2**17
"""Elements per chunk and thread, chosen so that weights, gradients, moments and temporaries fit in the CPU cache."""
ACCELERATOR_CHUNK = 2**26
"""Elements per chunk on an accelerator, which limits a temporary to 256 MB."""
MIN_FUSED_CPU = 2**20
"""Smallest CPU buffer that is fused, in elements. Smaller ones would save only milliseconds."""


class AdamW(torch.optim.AdamW):
    """AdamW with a chunked or fused step. Requires contiguous parameters; `amsgrad` and `maximize` are unsupported."""

    _fused: frozenset[int] = frozenset()

    def allow_fused(self, parameter: torch.Tensor) -> None:
        """Let torch's fused kernel update `parameter`.

        Do not call this if another rank updates a copy of the parameter that must stay bit-identical.
        """
        if is_accelerator(parameter.device) or (parameter.is_cpu and parameter.numel() >= MIN_FUSED_CPU):
            self._fused |= {id(parameter)}

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Update all parameters that have a gradient."""
        if closure is not None:
            return super().step(closure)
        for group in self.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    self._step_in_chunks(group, parameter)
        return None

    def _step_in_chunks(self, group: dict[str, Any], parameter: Any) -> None:
        state = self.state[parameter]
        if not state:
            state["step"] = torch.tensor(0.0)
            state["exp_avg"], state["exp_avg_sq"] = torch.zeros_like(parameter), torch.zeros_like(parameter)
        fused = id(parameter) in self._fused and parameter.numel() > 0
        size = CPU_CHUNK * torch.get_num_threads() if parameter.is_cpu and not fused else ACCELERATOR_CHUNK
        tensors = parameter, parameter.grad, state["exp_avg"], state["exp_avg_sq"]
        chunks = (tensor.view(-1).split(size) for tensor in tensors)
        for weight, gradient, mean, square in zip(*chunks, strict=True):
            # The fused kernel needs the step count on the device, but checkpoints restore it on the host.
            step = torch.full((), float(state["step"]), device=parameter.device if fused else "cpu")
            adamw(
                [weight],
                [gradient],
                [mean],
                [square],
                max_exp_avg_sqs=[],
                state_steps=[step],
                foreach=not (fused or parameter.is_cpu),
                fused=fused,
                amsgrad=False,
                maximize=False,
                beta1=group["betas"][0],
                beta2=group["betas"][1],
                lr=group["lr"],
                weight_decay=group["weight_decay"],
                eps=group["eps"],
            )
        state["step"] += 1
