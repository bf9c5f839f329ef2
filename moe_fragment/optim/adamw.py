"""AdamW for large flat buffers: torch's fused kernel where rounding may differ, and exact operators elsewhere.

The fused kernel needs one pass over memory, but its rounding depends on the device and on an element's position in the
buffer. Replicas would drift apart, so they take a step whose operators round alike everywhere (see `exact.py`). It runs
in chunks, and needs one pass if it is compiled.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch.optim.adamw import adamw

from moe_fragment.codecs.staging import is_accelerator, to_device
from moe_fragment.compilation.region import region
from moe_fragment.optim import exact

CPU_CHUNK = 2**17
"""Elements per chunk and thread, chosen so that weights, gradients, moments and temporaries fit in the CPU cache."""
ACCELERATOR_CHUNK = 2**24
"""Elements per chunk on an accelerator, which limits a temporary to 64 MiB."""
FUSED_CHUNK = 2**26
"""Elements per call of the fused kernel."""
MIN_FUSED_CPU = 2**20
"""Smallest CPU buffer that is fused, in elements. Smaller ones would save only milliseconds."""


def split_into_chunks(*tensors: torch.Tensor) -> Iterator[tuple[torch.Tensor, ...]]:
    """Yield the same range of each of these contiguous tensors at a time, flattened and without autograd history."""
    size = CPU_CHUNK * torch.get_num_threads() if tensors[0].is_cpu else ACCELERATOR_CHUNK
    for start in range(0, tensors[0].numel(), size):
        yield tuple(tensor.detach().view(-1)[start : start + size] for tensor in tensors)


def device_scalars(values: Sequence[float], device: torch.device) -> torch.Tensor:
    """Return numbers that change from step to step as an fp32 vector. As constants, each would need a new graph."""
    return to_device(torch.tensor(values, dtype=torch.float32, device="cpu"), device)


@region("AdamW", is_exact=True, weight=[0], gradient=[0], mean=[0], square=[0])
def _update(
    weight: torch.Tensor,
    gradient: torch.Tensor,
    mean: torch.Tensor,
    square: torch.Tensor,
    scalars: torch.Tensor,
) -> None:
    beta1, rest1, beta2, rest2, correction, eps, decay, step_size = scalars.unbind()
    mean.mul_(beta1).add_(gradient * rest1)
    square.mul_(beta2).add_((gradient * rest2).mul_(gradient))
    denominator = exact.sqrt(square).mul_(correction).add_(eps)
    weight.mul_(decay).sub_((mean / denominator).mul_(step_size))


class AdamW(torch.optim.AdamW):
    """AdamW with an exact or a fused step. Requires contiguous parameters; `amsgrad` and `maximize` are unsupported."""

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
                    self._step(group, parameter)
        return None

    def _step(self, group: dict[str, Any], parameter: Any) -> None:
        state = self.state[parameter]
        if not state:
            state["step"] = torch.tensor(0.0)
            state["exp_avg"] = torch.zeros_like(parameter)
            state["exp_avg_sq"] = torch.zeros_like(parameter)
        update = _step_fused if id(parameter) in self._fused and parameter.numel() > 0 else _step_exactly
        update(group, (parameter, parameter.grad, state["exp_avg"], state["exp_avg_sq"]), int(state["step"]))
        state["step"] += 1


def _step_exactly(group: dict[str, Any], tensors: Sequence[torch.Tensor], earlier_steps: int) -> None:
    beta1, beta2 = group["betas"]
    correction = 1 / math.sqrt(1 - beta2 ** (earlier_steps + 1))
    step_size = group["lr"] / (1 - beta1 ** (earlier_steps + 1))
    decay = 1 - group["lr"] * group["weight_decay"]
    values = [beta1, 1 - beta1, beta2, 1 - beta2, correction, group["eps"], decay, step_size]
    scalars = device_scalars(values, tensors[0].device)
    for chunks in split_into_chunks(*tensors):
        _update(*chunks, scalars)


def _step_fused(group: dict[str, Any], tensors: Sequence[torch.Tensor], earlier_steps: int) -> None:
    chunks = (tensor.view(-1).split(FUSED_CHUNK) for tensor in tensors)
    for weight, gradient, mean, square in zip(*chunks, strict=True):
        # The kernel needs the step count on the device, but checkpoints restore it on the host.
        step = torch.full((), float(earlier_steps), device=weight.device)
        adamw(
            [weight],
            [gradient],
            [mean],
            [square],
            max_exp_avg_sqs=[],
            state_steps=[step],
            fused=True,
            amsgrad=False,
            maximize=False,
            beta1=group["betas"][0],
            beta2=group["betas"][1],
            lr=group["lr"],
            weight_decay=group["weight_decay"],
            eps=group["eps"],
        )
