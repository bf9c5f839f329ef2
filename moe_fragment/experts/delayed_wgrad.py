"""Delayed weight gradients (wgrad) of experts, computed while the rank waits for communication.

Half of an expert's backward is its weight gradient, which is not needed until the step ends. Delaying it lets
transfers start sooner and fills later waits: in backward, in the next forward, or for the trunk's all-reduce.

The queue is first in, first out, so results do not depend on message timing. Only torch's grouped matmul is
delayed; biases, and GPUs without that kernel, use plain autograd.

Shape symbols in this module: P token-expert pairs, E experts, I input features, O output features.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

MATMULS_PER_LAYER = 4
"""Grouped matmuls per layer and interleaved part: the up and down projections of local and of received tokens."""


class WgradQueue:
    """Queue of the expert weight gradients that a rank has yet to compute.

    Args:
        capacity: Maximum number of queued matmuls, each of which holds its input and output gradient. When the
            queue overflows, the oldest is computed.
        total: Returns the fp32 tensor in which a parameter's gradient is accumulated.
    """

    def __init__(self, capacity: int, total: Callable[[torch.Tensor], torch.Tensor]) -> None:
        self._capacity = capacity
        self._total = total
        self._queue: deque[tuple[torch.Tensor, ...]] = deque()

    def __len__(self) -> int:
        return len(self._queue)

    def intercept(self) -> TorchFunctionMode:
        """Return a context in which grouped matmuls queue their weight gradients here instead of computing them."""
        return _InterceptMode(self._enqueue)

    @torch.no_grad()
    def do_one(self) -> None:
        """Compute and accumulate the oldest queued weight gradient."""
        parameter, left, right, ends_E = self._queue.popleft()
        total = self._total(parameter)
        if left.device.type != "cpu" or left.dtype != total.dtype:
            total.add_(torch._grouped_mm(left.T, right, offs=ends_E))
            return
        # The CPU grouped matmul also loops, but allocates a new stack, which doubles the time for few rows.
        for expert_grad, (first, end) in zip(total, pairwise([0, *ends_E.tolist()]), strict=True):
            expert_grad.addmm_(left[first:end].T, right[first:end])

    def run_all(self) -> None:
        """Compute and accumulate all queued weight gradients."""
        while self._queue:
            self.do_one()

    def clear(self) -> None:
        """Discard the queued weight gradients of an aborted step."""
        self._queue.clear()

    def _enqueue(
        self,
        parameter: torch.Tensor,
        transposed: bool,
        rows_PI: torch.Tensor,
        grad_PO: torch.Tensor,
        ends_E: torch.Tensor,
    ) -> None:
        self._queue.append((parameter, *((grad_PO, rows_PI) if transposed else (rows_PI, grad_PO)), ends_E))
        if len(self._queue) > self._capacity:
            self.do_one()


class _InterceptMode(TorchFunctionMode):
    """Intercepts grouped matmuls so that their weight gradients can be computed later.

    The expert modules in transformers have different gates, biases and layouts in each model family. Intercepting the
    matmul works without changing those modules.
    """

    def __init__(self, enqueue: Callable[..., None]) -> None:
        super().__init__()
        self._enqueue = enqueue

    def __torch_function__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        if func is torch._grouped_mm and args[0].requires_grad and args[1].requires_grad:
            rows_PI, weight_EIO = args
            parameter = weight_EIO if weight_EIO.is_leaf else weight_EIO._base
            if isinstance(parameter, torch.nn.Parameter):
                enqueue = partial(self._enqueue, parameter, weight_EIO is not parameter)
                return _GroupedMatmul.apply(rows_PI, weight_EIO.detach(), kwargs["offs"], enqueue)
        return func(*args, **kwargs)


class _GroupedMatmul(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any,
        rows_PI: torch.Tensor,
        weight_EIO: torch.Tensor,
        ends_E: torch.Tensor,
        enqueue: Callable[..., None],
    ) -> torch.Tensor:
        ctx.save_for_backward(rows_PI, weight_EIO, ends_E)
        ctx.enqueue = enqueue
        return torch._grouped_mm(rows_PI, weight_EIO, offs=ends_E)

    @staticmethod
    def backward(ctx: Any, grad_PO: torch.Tensor) -> Any:
        rows_PI, weight_EIO, ends_E = ctx.saved_tensors
        ctx.enqueue(rows_PI.detach(), grad_PO, ends_E)
        return torch._grouped_mm(grad_PO, weight_EIO.mT, offs=ends_E), None, None, None
