"""Lets autograd add gradients straight into persistent fp32 buffers.

During a backward pass, a parameter's `.grad` is a view of its buffer. Autograd then computes `fp32 += bf16` in one
kernel, without a Python hook, and frees the bf16 gradient at once. At other times `.grad` is None, so that a script's
`zero_grad` cannot disconnect a parameter from its buffer.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch


class Accumulators:
    """The unsharded fp32 tensors in which a rank adds up the gradients of a step. Their owners zero them."""

    def __init__(self) -> None:
        self.by_parameter: dict[Any, torch.Tensor] = {}
        """Each accumulator, in the shape of its parameter."""

    def add(self, accumulators: Mapping[Any, torch.Tensor]) -> None:
        """Register a 1-D accumulator for each of these parameters."""
        for parameter, accumulator in accumulators.items():
            if parameter.dtype != accumulator.dtype:
                parameter.grad_dtype = (
                    None  # With fp32 here, autograd would convert each gradient to a copy first.
                )
            self.by_parameter[parameter] = accumulator.view(parameter.shape)

    def expose(self, parameters: Iterable[Any]) -> None:
        """Set `main_grad` on those of `parameters` that have an accumulator.

        A backward function may add a gradient to `main_grad` itself, and return None to autograd.
        """
        for parameter in parameters:
            if parameter in self.by_parameter:
                parameter.main_grad = self.by_parameter[parameter]

    @contextmanager
    def attached(self) -> Iterator[None]:
        """Return the context in which to run backward passes."""
        for parameter, accumulator in self.by_parameter.items():
            if parameter.grad is not None:  # Some losses backpropagate during the forward pass.
                accumulator.add_(parameter.grad)
            parameter.grad = accumulator
        try:
            yield
        finally:
            self.detach()

    def detach(self) -> None:
        """Set `.grad` to None on all parameters."""
        for parameter in self.by_parameter:
            parameter.grad = None

    def release(self) -> None:
        """Remove the parameters' references to the buffers."""
        for parameter in self.by_parameter:
            vars(parameter).pop("main_grad", None)
        self.by_parameter.clear()
