"""Computes the gradients of a projection's stacked parameters, and sends each to where it is accumulated.

A back end may give a parameter the attribute `main_grad`, the fp32 buffer in which it sums the step's gradients. The
matmul then adds to that buffer, and autograd gets no gradient.

Shape suffixes: P token-expert pairs, O output features.
"""

from __future__ import annotations

import torch

from moe_fragment.experts.delayed_wgrad import WgradQueue
from moe_fragment.experts.frozen import select_experts
from moe_fragment.experts.pairs import Chunk
from moe_fragment.experts.projection import Operands, Projection


class WeightGradients:
    """The gradients of one call of a projection. `queue` takes over those that it accepts.

    Attributes:
        keys: The keys of the stacks that are inputs of the autograd node.
    """

    def __init__(self, projection: Projection, queue: WgradQueue | None) -> None:
        stacks = {key: projection.stacks[key] for key in projection.trained}
        self._kernel = projection.kernel
        self._queue = queue
        self._delayed = {
            key: stack for key, stack in stacks.items() if queue is not None and queue.accepts(stack)
        }
        self.keys = tuple(key for key in stacks if key not in self._delayed)
        self._totals = {key: stacks[key].main_grad for key in self.keys if hasattr(stacks[key], "main_grad")}
        self._gradients: dict[str, torch.Tensor] = {}

    def add(self, projection: Projection, operands: Operands, chunk: Chunk) -> None:
        """Compute or queue the gradient of one stack for the experts of `chunk`."""
        _, key, left, right = operands
        stack = projection.stacks[key]
        ends_E = chunk.pairs.ends_E
        if right is not None:
            left = left.to(stack.dtype)
            right = right.to(stack.dtype)
        if key in self._delayed:
            assert self._queue is not None
            assert right is not None
            self._queue.enqueue(self._delayed[key], left, right, ends_E, self._kernel.weight_gradient)
            return
        total = self._totals[key] if self._accumulates(key) else None
        if total is None and (chunk.experts is not None or right is None):
            total = self._gradient(key, stack)
        if total is None:
            assert right is not None
            self._gradients[key] = self._kernel.weight_gradient(left, right, ends_E, None)
        elif right is None:
            select_experts(total, chunk.experts).add_(_sum_by_expert(left, chunk))
        else:
            self._kernel.weight_gradient(left, right, ends_E, select_experts(total, chunk.experts))

    def take(self, projection: Projection) -> list[torch.Tensor | None]:
        """Return what autograd gets for each of `keys`. Experts that `add` has not seen have a gradient of zero."""
        gradients = [
            None if self._accumulates(key) else self._gradient(key, projection.stacks[key])
            for key in self.keys
        ]
        self._gradients = {}
        return gradients

    def _accumulates(self, key: str) -> bool:
        # `torch.autograd.grad` and `backward(inputs=...)` must leave the accumulated gradients alone.
        return key in self._totals and torch.autograd._is_checkpoint_valid()

    def _gradient(self, key: str, stack: torch.Tensor) -> torch.Tensor:
        if key not in self._gradients:
            self._gradients[key] = torch.zeros_like(stack)
        return self._gradients[key]


def _sum_by_expert(grad_PO: torch.Tensor, chunk: Chunk) -> torch.Tensor:
    experts = len(chunk.pairs.ends_E)
    sums = grad_PO.new_zeros(experts + 1, grad_PO.shape[1])  # The last row takes the padding.
    # Unlike `index_put_`, this variant does not wait for the device to check the range of the indices.
    torch._index_put_impl_(sums, (chunk.pairs.slot_P,), grad_PO, accumulate=True, unsafe=True)
    return sums[:experts]
