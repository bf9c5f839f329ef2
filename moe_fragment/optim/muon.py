"""The Muon optimizer (orthogonalized momentum) for matrices, combined with AdamW for the other parameters.

The rule follows Moonshot's Moonlight (arXiv 2502.16982): Nesterov momentum, five Newton-Schulz iterations that bring
all singular values near 1 (Keller Jordan, 2024), and a scale that matches AdamW's update RMS, so that AdamW's learning
rate and weight decay carry over. Embeddings, the head, norms, biases and routers use AdamW.

`torch.optim.Muon` applies the same rule in bf16, but only to unsharded 2-D parameters. DeepSpeed's Muon orthogonalizes
during its reduction, before gradients are summed across clusters. Here, clusters sum and clip first, then ranks
orthogonalize the sharded matrices (`distributed_muon.py`), and `MuonAdamW` applies the result.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any

import torch

from moe_fragment.optim.adamw import AdamW
from moe_fragment.optim.muon_parameters import MatrixLayout
from moe_fragment.settings.sections import MUON_MOMENTUM

NEWTON_SCHULZ_STEPS = 5
COEFFICIENTS = (3.4445, -4.7750, 2.0315)
"""Coefficients of x, x^3 and x^5 in the Newton-Schulz polynomial.

They make small singular values grow as fast as possible while those near 1 stay within [0.7, 1.2].
"""
SMALLEST_NORM = 1e-7
"""Lower bound on the norm that a matrix is divided by, so that a zero gradient stays zero."""
ADAMW_RMS = 0.2
"""Typical root mean square of an AdamW update, before multiplication by the learning rate."""
MUON_KEY = "turned"
"""The parameter group key that selects Muon instead of AdamW."""


def parameter_group(parameters: Sequence[torch.Tensor], weight_decay: float, *, muon: bool) -> dict[str, Any]:
    """Build an optimizer parameter group. A group with `muon=True` requires `MuonAdamW`."""
    return {"params": parameters, "weight_decay": weight_decay, **({MUON_KEY: True} if muon else {})}


def orthogonalize(matrices_NRC: torch.Tensor) -> torch.Tensor:
    """Approximately orthogonalize a batch of matrices with Newton-Schulz iterations.

    The singular vectors do not change. Nonzero singular values are brought close to 1.
    """
    a, b, c = COEFFICIENTS
    is_tall = matrices_NRC.shape[1] > matrices_NRC.shape[2]
    x = matrices_NRC.mT if is_tall else matrices_NRC
    x = x / x.norm(dim=(1, 2), keepdim=True).clamp(min=SMALLEST_NORM)
    for _ in range(NEWTON_SCHULZ_STEPS):
        gram = x @ x.mT
        x = torch.baddbmm(x, torch.baddbmm(gram, gram, gram, beta=b, alpha=c), x, beta=a)
    return x.mT if is_tall else x


def orthogonalize_reproducibly(matrices_NRC: torch.Tensor) -> torch.Tensor:
    """Orthogonalize a batch of matrices with bit-identical results on all hardware.

    This keeps copies of a parameter identical when each cluster updates its own copy.

    A rounded dot product depends on the summation order, which differs between processors. To avoid rounding, matmul
    inputs are kept at multiples of 2^-24, with row norms below 4. Every sum then fits exactly in fp64's 53 bits.
    Elementwise operations round identically everywhere.
    """
    a, b, c = COEFFICIENTS
    is_tall = matrices_NRC.shape[1] > matrices_NRC.shape[2]
    x = (matrices_NRC.mT if is_tall else matrices_NRC).double()
    x = x / x.abs().amax((1, 2), keepdim=True).clamp(min=SMALLEST_NORM)
    squares_NR = _round_to_grid(_round_to_grid(x.clone(), 18).square_().sum(2, keepdim=True), 20)
    x = _round_to_grid(x / squares_NR.sum(1, keepdim=True).clamp(min=1.0).sqrt(), _GRID_BITS)
    for _ in range(NEWTON_SCHULZ_STEPS):
        gram = _round_to_grid(x @ x.mT, _GRID_BITS)
        factor = _round_to_grid((gram @ gram).mul_(c).add_(gram * b), _GRID_BITS)
        x = _round_to_grid((factor @ x).add_(x.mul_(a)), _GRID_BITS)
    return x.mT if is_tall else x


_GRID_BITS = 24


def _round_to_grid(x: torch.Tensor, bits: int) -> torch.Tensor:
    """Round to the nearest multiple of 2^-bits, in place."""
    return x.mul_(2.0**bits).round_().mul_(2.0**-bits)


def directions(matrices_NRC: torch.Tensor, *, reproducible: bool = False) -> torch.Tensor:
    """Return Muon's updates: the momentum matrices, orthogonalized and scaled to the RMS of an AdamW update.

    With `reproducible`, the result is bit-identical on all hardware.
    """
    method = orthogonalize_reproducibly if reproducible else orthogonalize
    return method(matrices_NRC) * (ADAMW_RMS * math.sqrt(max(matrices_NRC.shape[1:])))


class MuonAdamW(AdamW):
    """An optimizer that uses Muon for some parameter groups and AdamW for the rest.

    Under ZeRO, the caller must turn each Muon gradient into an update before `step`. To do so, call `add_momentum` on
    the gradient, then orthogonalize the result with `directions`.
    """

    unsharded_layouts: Sequence[MatrixLayout] = ()
    """Without ZeRO, the layout of each Muon parameter in order. If set, `step` prepares the gradients itself."""

    def __init__(self, params: Any, *, momentum: float = MUON_MOMENTUM, **adamw_options: Any) -> None:
        super().__init__(params, **adamw_options)
        self._momentum = momentum
        self._prepared: set[int] = set()

    @torch.no_grad()
    def add_momentum(self, parameter: torch.Tensor, gradient: torch.Tensor) -> None:
        """Apply Nesterov momentum to `gradient` in place, and update the parameter's momentum buffer.

        The operation is elementwise, so `gradient` may be a ZeRO shard instead of a whole matrix.
        """
        state = self.state[parameter]
        if not state:
            state["step"], state["exp_avg"] = torch.tensor(0.0), torch.zeros_like(gradient)
        self._prepared.add(id(parameter))
        state["step"] += 1
        state["exp_avg"].lerp_(gradient, 1 - self._momentum)
        gradient.lerp_(state["exp_avg"], self._momentum)

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Perform one optimization step on all Muon and AdamW parameter groups.

        Under ZeRO, the caller must first turn each Muon gradient into an update, using `add_momentum` and `directions`.

        Raises:
            RuntimeError: `add_momentum` was not called for a Muon parameter. Without this check, the parameter would
                silently be trained with plain SGD.
        """
        groups = self.param_groups
        muon = [
            (group, parameter) for group in groups if group.get(MUON_KEY) for parameter in group["params"]
        ]
        for index, (group, parameter) in enumerate(muon):
            if parameter.grad is None:
                continue
            if self.unsharded_layouts:
                self._prepare_unsharded(parameter, self.unsharded_layouts[index])
            if id(parameter) not in self._prepared:
                raise RuntimeError(
                    "Muon needs whole matrices, but this gradient was not gathered from its shards. Under ZeRO, "
                    "call ShardedState.set_gradients before each step to gather and orthogonalize the gradients."
                )
            self._prepared.remove(id(parameter))
            parameter.mul_(1 - group["lr"] * group["weight_decay"])
            parameter.add_(parameter.grad, alpha=-group["lr"])
        self.param_groups = [group for group in groups if not group.get(MUON_KEY)]
        try:
            return super().step(closure)
        finally:
            self.param_groups = groups

    def _prepare_unsharded(self, parameter: Any, matrices: MatrixLayout) -> None:
        """Replace the gradient of an unsharded parameter with its Muon update.

        If the parameter stacks several experts, each is orthogonalized separately. The result is bit-identical on every
        rank.
        """
        self.add_momentum(parameter, parameter.grad)
        for values in parameter.grad.view(-1, matrices.numel):
            view_NRC = matrices.view(values)
            view_NRC.copy_(directions(view_NRC, reproducible=True))
