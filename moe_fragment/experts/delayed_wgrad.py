"""Gradients of experts' weights, computed where a rank would otherwise wait.

Half of an expert's backward is the gradient of its weights, which no layer and no other cluster needs before the step
ends. Put off, it delays no message, and fills any later wait: of a backward, of the next forward, for the trunk's sum.

What is put off is done in the order in which it came, so that no bit of a sum depends on when a message arrives. Only
products by torch's grouped matmul are; biases, and GPUs that lack it, go autograd's way.

Legend: P pairs of a token and an expert, E experts, I and O the widths that go into a product and come out of it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

PRODUCTS = 4
"""Of a layer, for one part of a micro-batch: up and down, of own tokens and of those that came."""


class Deferred:
    """What one rank has put off.

    Args:
        products: how many may wait, each with its input and the gradient of its output; beyond, the oldest is done.
        total: of a parameter, the fp32 tensor of its shape to which gradients are added.
    """

    def __init__(self, products: int, total: Callable[[torch.Tensor], torch.Tensor]) -> None:
        self._products = products
        self._total = total
        self._waiting: deque[tuple[torch.Tensor, ...]] = deque()

    def __len__(self) -> int:
        return len(self._waiting)

    def taking(self) -> TorchFunctionMode:
        """Inside, products with a stack of experts leave their weights' gradients to this."""
        return _Deferring(self._put_off)

    @torch.no_grad()
    def do_one(self) -> None:
        """Compute the oldest."""
        parameter, left, right, ends_E = self._waiting.popleft()
        total = self._total(parameter)
        if left.device.type != "cpu" or left.dtype != total.dtype:
            total.add_(torch._grouped_mm(left.T, right, offs=ends_E))
            return
        # The host's grouped matmul is such a loop too, but into a new stack, which for few rows takes as long again.
        for of_expert, (first, end) in zip(total, pairwise([0, *ends_E.tolist()]), strict=True):
            of_expert.addmm_(left[first:end].T, right[first:end])

    def do_all(self) -> None:
        """Leave nothing."""
        while self._waiting:
            self.do_one()

    def forget(self) -> None:
        """Leave nothing, of a step that was broken off."""
        self._waiting.clear()

    def _put_off(
        self,
        parameter: torch.Tensor,
        transposed: bool,
        rows_PI: torch.Tensor,
        grad_PO: torch.Tensor,
        ends_E: torch.Tensor,
    ) -> None:
        self._waiting.append((parameter, *((grad_PO, rows_PI) if transposed else (rows_PI, grad_PO)), ends_E))
        if len(self._waiting) > self._products:
            self.do_one()


class _Deferring(TorchFunctionMode):
    """Finds the products in transformers' experts, whose gates, biases and layouts differ from family to family."""

    def __init__(self, put_off: Callable[..., None]) -> None:
        super().__init__()
        self._put_off = put_off

    def __torch_function__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        if func is torch._grouped_mm and args[0].requires_grad and args[1].requires_grad:
            rows_PI, weight_EIO = args
            parameter = weight_EIO if weight_EIO.is_leaf else weight_EIO._base
            if isinstance(parameter, torch.nn.Parameter):
                put_off = partial(self._put_off, parameter, weight_EIO is not parameter)
                return _Product.apply(rows_PI, weight_EIO.detach(), kwargs["offs"], put_off)
        return func(*args, **kwargs)


class _Product(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any,
        rows_PI: torch.Tensor,
        weight_EIO: torch.Tensor,
        ends_E: torch.Tensor,
        put_off: Callable[..., None],
    ) -> torch.Tensor:
        ctx.save_for_backward(rows_PI, weight_EIO, ends_E)
        ctx.put_off = put_off
        return torch._grouped_mm(rows_PI, weight_EIO, offs=ends_E)

    @staticmethod
    def backward(ctx: Any, grad_PO: torch.Tensor) -> Any:
        rows_PI, weight_EIO, ends_E = ctx.saved_tensors
        ctx.put_off(rows_PI.detach(), grad_PO, ends_E)
        return torch._grouped_mm(grad_PO, weight_EIO.mT, offs=ends_E), None, None, None
