"""The Muon optimizer (orthogonalized momentum) for matrices, combined with AdamW for the other parameters.

The rule follows Moonshot's Moonlight (arXiv 2502.16982): Nesterov momentum, Newton-Schulz iterations that bring
all singular values near 1 (`newton_schulz.py`), and a scale that matches AdamW's update RMS, so that AdamW's learning
rate and weight decay carry over. Embeddings, the head, norms, biases and routers use AdamW.

`torch.optim.Muon` applies the same rule in bf16, but only to unsharded 2-D parameters. DeepSpeed's Muon orthogonalizes
during its reduction, before gradients are summed across clusters. Here, clusters sum and clip first, then ranks
orthogonalize the sharded matrices (`distributed_muon.py`), and `MuonAdamW` applies the result.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import torch

from moe_fragment.compilation.region import region
from moe_fragment.optim.adamw import AdamW, device_scalars, split_into_chunks
from moe_fragment.optim.muon_parameters import MatrixLayout
from moe_fragment.optim.newton_schulz import orthogonalize, orthogonalize_reproducibly
from moe_fragment.settings.sections import MUON_MOMENTUM
from moe_fragment.settings.train import muon_stack

ADAMW_RMS = 0.2
"""Typical root mean square of an AdamW update, before multiplication by the learning rate."""
MUON_KEY = "turned"
"""The parameter group key that selects Muon instead of AdamW."""


def parameter_group(parameters: Sequence[torch.Tensor], weight_decay: float, *, muon: bool) -> dict[str, Any]:
    """Build an optimizer parameter group. A group with `muon=True` requires `MuonAdamW`."""
    return {"params": parameters, "weight_decay": weight_decay, **({MUON_KEY: True} if muon else {})}


@torch.no_grad()
def replace_with_updates(
    views: Iterable[torch.Tensor], dtype: torch.dtype, *, reproducible: bool = False
) -> None:
    """Turn momentum into Muon's updates in place: orthogonalize it, and scale it to the RMS of an AdamW update.

    Args:
        views: fp32 tensors of shape [parameters, fused projections, rows, columns], as from `MatrixLayout.view`.
        dtype: the precision of the Newton-Schulz iterations.
        reproducible: whether the result must be bit-identical on all hardware.
    """
    method = orthogonalize_reproducibly if reproducible else orthogonalize
    for parts in _stacks(views):
        rows, columns = parts[0].shape[2:]
        counts = [part.shape[:2].numel() for part in parts]
        stack_NRC = parts[0].new_empty(sum(counts), rows, columns, dtype=dtype)
        for part, slots_NRC in zip(parts, stack_NRC.split(counts), strict=True):
            slots_NRC.view(part.shape).copy_(part)
        stack_NRC = method(stack_NRC)
        # Unlike a number, a vector makes the product fp32.
        scale = parts[0].new_full((1,), ADAMW_RMS * math.sqrt(columns))
        for part, slots_NRC in zip(parts, stack_NRC.split(counts), strict=True):
            torch.mul(slots_NRC.view(part.shape), scale, out=part)


def _stacks(views: Iterable[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    """Cut `views` into parts, and group those whose matrices form one stack. Tall matrices are transposed."""
    open_stacks: dict[torch.Size, tuple[list[torch.Tensor], int]] = {}
    for view in views:
        wide = view.mT if view.shape[2] > view.shape[3] else view
        limit = muon_stack(on_cpu=wide.is_cpu)
        matrices = max(1, limit // wide.shape[2:].numel())
        for same_projections in wide.split(matrices, dim=1):
            for part in same_projections.split(matrices // same_projections.shape[1]):
                parts, size = open_stacks.get(part.shape[2:], ([], 0))
                if parts and size + part.numel() > limit:
                    yield parts
                    parts = []
                    size = 0
                parts.append(part)
                open_stacks[part.shape[2:]] = (parts, size + part.numel())
    yield from (parts for parts, _ in open_stacks.values())


@region("Muon momentum", is_exact=True, gradient=[0], mean=[0])
def _add_momentum(gradient: torch.Tensor, mean: torch.Tensor, momentum: float) -> None:
    mean.mul_(momentum).add_(gradient.mul_(1 - momentum))
    gradient.add_(mean * momentum)


@region("Muon update", is_exact=True, weight=[0], update=[0])
def _apply_update(weight: torch.Tensor, update: torch.Tensor, scalars: torch.Tensor) -> None:
    decay, rate = scalars.unbind()
    weight.mul_(decay).sub_(update * rate)


class MuonAdamW(AdamW):
    """An optimizer that uses Muon for some parameter groups and AdamW for the rest.

    Under ZeRO, the caller must turn each Muon gradient into an update before `step`. To do so, call `add_momentum` on
    the gradient, then pass the result to `replace_with_updates`. Momentum and updates round alike on all hardware.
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
        for chunks in split_into_chunks(gradient, state["exp_avg"]):
            _add_momentum(*chunks, self._momentum)

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Perform one optimization step on all Muon and AdamW parameter groups.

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
            scalars = device_scalars([1 - group["lr"] * group["weight_decay"], group["lr"]], parameter.device)
            for chunks in split_into_chunks(parameter, parameter.grad):
                _apply_update(*chunks, scalars)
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
        replace_with_updates([matrices.view(parameter.grad)], torch.float32, reproducible=True)
