"""Delayed weight gradients (wgrad) of experts, computed while the rank waits for communication.

Half of an expert's backward is its weight gradient, which is not needed until the step ends. Delaying it lets
transfers start sooner and fills later waits: in backward, in the next forward, or for the trunk's all-reduce.

The queue is first in, first out, so results do not depend on message timing. Only grouped matmuls are
delayed, and not the gradients of biases.

The shape suffix E stands for experts.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

import torch

from moe_fragment.experts.grouped_matmul import WeightGradient

MATMULS_PER_LAYER = 4
"""Grouped matmuls per layer and interleaved part: the up and down projections of local and of received tokens."""


class _Matmul(NamedTuple):
    """The operands and the kernel of one delayed weight gradient."""

    parameter: torch.Tensor
    left: torch.Tensor
    right: torch.Tensor
    ends_E: torch.Tensor
    kernel: WeightGradient


class WgradQueue:
    """Queue of the expert weight gradients that a rank has yet to compute. Assign it to a module's `wgrad_queue`.

    Args:
        capacity: Maximum number of queued matmuls, each of which holds its input and output gradient. When the
            queue overflows, the oldest is computed.
        total: Returns the fp32 tensor in which a parameter's gradient is accumulated.
    """

    def __init__(self, capacity: int, total: Callable[[torch.Tensor], torch.Tensor]) -> None:
        self._capacity = capacity
        self._total = total
        self._queue: deque[_Matmul] = deque()

    def __len__(self) -> int:
        return len(self._queue)

    @staticmethod
    def accepts(stack: torch.Tensor) -> bool:
        """Return whether the gradient of a stacked expert parameter can be delayed."""
        return isinstance(stack, torch.nn.Parameter) and stack.ndim == 3 and stack.dtype != torch.float64

    def enqueue(
        self,
        parameter: torch.Tensor,
        left: torch.Tensor,
        right: torch.Tensor,
        ends_E: torch.Tensor,
        kernel: WeightGradient,
    ) -> None:
        """Queue the gradient `left.T @ right` of each expert. `ends_E` holds the experts' cumulative row counts."""
        self._queue.append(_Matmul(parameter, left, right, ends_E, kernel))
        if len(self._queue) > self._capacity:
            self.do_one()

    @torch.no_grad()
    def do_one(self) -> None:
        """Compute and accumulate the oldest queued weight gradient."""
        parameter, left, right, ends_E, kernel = self._queue.popleft()
        kernel(left, right, ends_E, self._total(parameter))

    def run_all(self) -> None:
        """Compute and accumulate all queued weight gradients."""
        while self._queue:
            self.do_one()

    def clear(self) -> None:
        """Discard the queued weight gradients of an aborted step."""
        self._queue.clear()
