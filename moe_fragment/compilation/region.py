"""Regions: pure functions that every layer calls, and that run compiled while a compiler is active.

A region runs no collectives or module hooks, and draws no random numbers. Parameter gathering, token
dispatch and the switches between interleaved micro-batches therefore all happen between regions.

Regions may be nested. The graph of the outer region includes the inner ones. These get graphs of their own only where
the outer region runs eagerly or is not used.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol, cast

import torch
from torch.utils.checkpoint import checkpoint

NOT_COMPILED: Any = object()
"""The result of a call for which no compiled graph exists."""


class Runner(Protocol):
    """Runs the compiled graphs of regions."""

    def run(self, region: Region[Any], args: tuple[Any, ...], recompute: bool) -> Any:
        """Return the result of a compiled graph, or `NOT_COMPILED`."""


_runner: Runner | None = None


def set_runner(runner: Runner | None) -> None:
    """Make `runner` run all regions of this process. With None, they run eagerly."""
    global _runner
    _runner = runner


def is_compiling_regions() -> bool:
    """Return whether regions may run compiled."""
    return _runner is not None


class Region[T]:
    """A pure function of positional tensors, constants, modules and tuples of these, which returns tensors.

    Args:
        name: what messages call the region.
        dynamic: the dimensions that depend on the number of tokens, by argument name. For a tuple, they apply to
            each of its tensors.
        needs_grad: whether to compile only the calls that record gradients. Evaluation then computes like the export.
        is_exact: whether compiled results must equal eager ones bit for bit, because all sites need the same.
        in_background: whether a thread may call the region while the training thread runs. It needs no gradients.
    """

    def __init__(
        self,
        function: Callable[..., T],
        name: str,
        dynamic: Mapping[str, Sequence[int]],
        *,
        needs_grad: bool = False,
        is_exact: bool = False,
        in_background: bool = False,
    ) -> None:
        self.function = function
        self.name = name
        self.needs_grad = needs_grad
        self.is_exact = is_exact
        self.in_background = in_background
        arguments = list(inspect.signature(function).parameters)
        self.dynamic = {arguments.index(argument): tuple(dims) for argument, dims in dynamic.items()}
        """The dynamic dimensions, by argument position."""

    def __call__(self, *args: Any, recompute: bool = False) -> T:
        """Call the function. With `recompute`, it saves only its inputs for the backward pass."""
        if self.needs_grad and not torch.is_grad_enabled():
            return self.function(*args)
        if not torch.compiler.is_dynamo_compiling() and _runner is not None:
            result = _runner.run(self, args, recompute)
            if result is not NOT_COMPILED:
                return cast("T", result)
        return call(self.function, recompute, *args)


def call[T](function: Callable[..., T], recompute: bool, *args: Any) -> T:
    """Call `function`, under activation checkpointing if `recompute` is set."""
    if recompute:
        return checkpoint(function, *args, use_reentrant=False, preserve_rng_state=False)
    return function(*args)


def region[T](
    name: str,
    *,
    needs_grad: bool = False,
    is_exact: bool = False,
    in_background: bool = False,
    **dynamic: Sequence[int],
) -> Callable[[Callable[..., T]], Region[T]]:
    """Return a decorator that makes a function a `Region`. Keywords give each argument's dynamic dimensions."""
    return lambda function: Region(
        function, name, dynamic, needs_grad=needs_grad, is_exact=is_exact, in_background=in_background
    )


def module_view(module: torch.nn.Module) -> Any:
    """Return a shallow copy of a module for use as a region's argument. It shares the module's tensors.

    The copy has no `forward` of its own, and plain dictionaries where ZeRO-3 has ones that gather parameters.
    """
    if torch.compiler.is_dynamo_compiling():
        return module
    view = object.__new__(type(module))
    attributes = vars(view)
    attributes.update(vars(module))
    attributes.pop("forward", None)
    attributes["_parameters"] = dict(module._parameters.items())
    return view


def has_hooks(module: torch.nn.Module) -> bool:
    """Return whether calling `module` runs anything but the `forward` of its class."""
    return bool(
        module._forward_pre_hooks
        or module._forward_hooks
        or module._backward_pre_hooks
        or module._backward_hooks
        or "forward" in vars(module)
    )
