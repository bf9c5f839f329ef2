"""Muon (momentum, orthogonalised): every matrix inside the layers moves by the same amount in all its directions.

The rule is that of Moonshot's Moonlight (arXiv 2502.16982): Nesterov momentum; five Newton-Schulz steps, which
bring all singular values near 1 (Keller Jordan, 2024); then a scale by which an element moves about as much as under
AdamW, so that AdamW's learning rate and weight decay fit. Embeddings, head, norms, biases and routers are AdamW's.

torch.optim.Muon has the same rule for whole matrices of two dimensions, in bf16. DeepSpeed's turns each cluster's
gradient while it reduces, before clusters have summed theirs. Here clusters sum and clip first, ranks then bring the
matrices together that ZeRO has cut (`turning.py`), and `MuonAdamW` takes the step.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any

import torch

from moe_fragment.optim.adamw import AdamW
from moe_fragment.optim.muon_parameters import Matrices
from moe_fragment.settings.sections import MUON_MOMENTUM

NEWTON_SCHULZ_STEPS = 5
COEFFICIENTS = (3.4445, -4.7750, 2.0315)
"""Of x, x^3 and x^5: the steepest rise from 0 that leaves what is near 1 between .7 and 1.2."""
SMALLEST_NORM = 1e-7
"""A gradient of zeros stays one."""
ADAMW_RMS = 0.2
"""Root mean square of what AdamW typically multiplies the learning rate by."""
TURNED = "turned"
"""Option of a parameter group whose gradients arrive as directions."""


def parameter_group(
    parameters: Sequence[torch.Tensor], weight_decay: float, *, turned: bool
) -> dict[str, Any]:
    """For `AdamW` or, where any group is `turned`, for `MuonAdamW`."""
    return {"params": parameters, "weight_decay": weight_decay, **({TURNED: True} if turned else {})}


def orthogonal(matrices_NRC: torch.Tensor) -> torch.Tensor:
    """Matrices with the same singular vectors, and singular values near 1 (0 stays 0)."""
    a, b, c = COEFFICIENTS
    is_tall = matrices_NRC.shape[1] > matrices_NRC.shape[2]
    x = matrices_NRC.mT if is_tall else matrices_NRC
    x = x / x.norm(dim=(1, 2), keepdim=True).clamp(min=SMALLEST_NORM)
    for _ in range(NEWTON_SCHULZ_STEPS):
        gram = x @ x.mT
        x = torch.baddbmm(x, torch.baddbmm(gram, gram, gram, beta=b, alpha=c), x, beta=a)
    return x.mT if is_tall else x


def orthogonal_alike(matrices_NRC: torch.Tensor) -> torch.Tensor:
    """`orthogonal` with the same bits on all hardware, for copies that each cluster updates by itself; fp64.

    Sums of products come out differently in another order, and every kind of processor has its own. Here no sum is
    rounded, so that none has an order: factors are multiples of 2^-24, and rows of what is multiplied have norms below
    4, which leaves the 53 bits of fp64 room for all of it. What is not a sum of products is rounded alike everywhere.
    """
    a, b, c = COEFFICIENTS
    is_tall = matrices_NRC.shape[1] > matrices_NRC.shape[2]
    x = (matrices_NRC.mT if is_tall else matrices_NRC).double()
    x = x / x.abs().amax((1, 2), keepdim=True).clamp(min=SMALLEST_NORM)
    squares_NR = _on_grid(_on_grid(x.clone(), 18).square_().sum(2, keepdim=True), 20)
    x = _on_grid(x / squares_NR.sum(1, keepdim=True).clamp(min=1.0).sqrt(), _GRID_BITS)
    for _ in range(NEWTON_SCHULZ_STEPS):
        gram = _on_grid(x @ x.mT, _GRID_BITS)
        factor = _on_grid((gram @ gram).mul_(c).add_(gram * b), _GRID_BITS)
        x = _on_grid((factor @ x).add_(x.mul_(a)), _GRID_BITS)
    return x.mT if is_tall else x


_GRID_BITS = 24


def _on_grid(x: torch.Tensor, bits: int) -> torch.Tensor:
    """The nearest multiples of 2^-bits, in place."""
    return x.mul_(2.0**bits).round_().mul_(2.0**-bits)


def directions(matrices_NRC: torch.Tensor, *, alike: bool = False) -> torch.Tensor:
    """What the learning rate is multiplied by, from gradients with momentum; see `orthogonal_alike`."""
    orthogonalise = orthogonal_alike if alike else orthogonal
    return orthogonalise(matrices_NRC) * (ADAMW_RMS * math.sqrt(max(matrices_NRC.shape[1:])))


class MuonAdamW(AdamW):
    """AdamW whose groups marked `TURNED` move by their gradients, which `add_momentum` and `directions` have made."""

    whole: Sequence[Matrices] = ()
    """Where no ZeRO cuts them: how the numbers of each such parameter lie, in order. Steps then need no help."""

    def __init__(self, params: Any, *, momentum: float = MUON_MOMENTUM, **of_adamw: Any) -> None:
        super().__init__(params, **of_adamw)
        self._momentum = momentum
        self._prepared: set[int] = set()

    @torch.no_grad()
    def add_momentum(self, parameter: torch.Tensor, gradient: torch.Tensor) -> None:
        """Look ahead along the running mean of the gradients, in place; one element does not know of another."""
        state = self.state[parameter]
        if not state:
            state["step"], state["exp_avg"] = torch.tensor(0.0), torch.zeros_like(gradient)
        self._prepared.add(id(parameter))
        state["step"] += 1
        state["exp_avg"].lerp_(gradient, 1 - self._momentum)
        gradient.lerp_(state["exp_avg"], self._momentum)

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Both rules.

        Raises:
            RuntimeError: a gradient is no direction yet; a step by it would be plain gradient descent.
        """
        groups = self.param_groups
        turned = [
            (group, parameter) for group in groups if group.get(TURNED) for parameter in group["params"]
        ]
        for index, (group, parameter) in enumerate(turned):
            if parameter.grad is None:
                continue
            if self.whole:
                self._turn_whole(parameter, self.whole[index])
            if id(parameter) not in self._prepared:
                raise RuntimeError(
                    "Muon needs whole matrices: where ranks hold parts, call ZeroShards.set_gradients before each step"
                )
            self._prepared.remove(id(parameter))
            parameter.mul_(1 - group["lr"] * group["weight_decay"])
            parameter.add_(parameter.grad, alpha=-group["lr"])
        self.param_groups = [group for group in groups if not group.get(TURNED)]
        try:
            return super().step(closure)
        finally:
            self.param_groups = groups

    def _turn_whole(self, parameter: Any, matrices: Matrices) -> None:
        """Every rank does it to its own copy, hence `alike`; a stack of experts one by one."""
        self.add_momentum(parameter, parameter.grad)
        for numbers in parameter.grad.view(-1, matrices.numel):
            view_NRC = matrices.view(numbers)
            view_NRC.copy_(directions(view_NRC, alike=True))
