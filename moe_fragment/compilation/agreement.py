"""Compares a compiled function with eager mode, on copies of real inputs, in the forward and the backward pass."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import fields, is_dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves, tree_map

from moe_fragment.compilation.region import module_view

_FP32_TOLERANCE = 1e-4
_ROUNDINGS = 8
"""The tolerance in half precision, in units of its epsilon. Eager mode rounds after every operator."""
_MAX_FLIPPED_SHARE = 0.01
"""The share of integer results, such as expert ids or quantization levels, that rounding may change."""
_COMPARED_ELEMENTS = 2**24
"""Results are compared in chunks of this size, because the device's memory may be nearly full."""


class DisagreementError(ArithmeticError):
    """A compiled function has computed other results than eager mode."""


def copy_arguments(args: Sequence[Any]) -> tuple[Any, ...]:
    """Return copies of a region's arguments that share no hook or autograd history with the originals.

    A region may write only to the tensors that it is given directly, so only their memory is copied.
    """
    return tuple(_copy(arg) if isinstance(arg, Tensor) else tree_map(_detach, arg) for arg in args)


def _detach(value: Any) -> Any:
    """Detached tensors also have no `.grad`. Dynamo refuses a bf16 parameter whose `.grad` is an fp32 accumulator."""
    if isinstance(value, nn.Module):
        view = module_view(value)
        for store in ("_parameters", "_buffers", "_modules"):
            vars(view)[store] = {name: _detach(member) for name, member in vars(view)[store].items()}
        return view
    if is_dataclass(value) and not isinstance(value, type):
        members = {each.name: getattr(value, each.name) for each in fields(value) if each.init}
        return replace(value, **tree_map(_detach, members))
    return _as_leaf(value.detach(), like=value) if isinstance(value, Tensor) else value


def _as_leaf(tensor: Tensor, *, like: Tensor) -> Tensor:
    if isinstance(like, nn.Parameter):
        return nn.Parameter(tensor, requires_grad=like.requires_grad)
    return tensor.requires_grad_(like.requires_grad)


def _copy(value: Tensor) -> Tensor:
    # The strides are kept, because a graph is specialized to them.
    span = 1 + sum((size - 1) * stride for size, stride in zip(value.shape, value.stride(), strict=True))
    storage = value.detach().as_strided((span if value.numel() else 0,), (1,)).clone()
    copy = value.new_empty(0).set_(storage.untyped_storage(), 0, value.shape, value.stride())
    return _as_leaf(copy, like=value)


def check_agreement(
    eager: Callable[..., Any], compiled: Callable[..., Any], args: Sequence[Any], *, is_exact: bool
) -> None:
    """Run both functions on copies of `args`. Raise `DisagreementError` if results or gradients differ.

    With `is_exact`, the arguments are compared too, since such a function may write its result into one.
    """
    inputs = (copy_arguments(args), copy_arguments(args))
    # In the other order, a kernel that skips elements could find the right values in reused memory.
    actual = _tensors(compiled(*inputs[1]))
    tolerance = _tolerance([*actual, *_tensors(args)])
    with _FollowNearTies(actual, tolerance):
        expected = _tensors(eager(*inputs[0]))
    if [(each.shape, each.dtype) for each in expected] != [(each.shape, each.dtype) for each in actual]:
        raise DisagreementError("its results differ from eager mode in shape or dtype")
    if is_exact:
        pairs = zip([*expected, *_tensors(inputs[0])], [*actual, *_tensors(inputs[1])], strict=True)
        if not all(torch.allclose(first, second, 0, 0, equal_nan=True) for first, second in pairs):
            raise DisagreementError("its results are not bit-identical to eager mode")
        return
    is_kept_T = _rows_with_equal_integers(expected, actual)
    expected = [_keep_rows(each, is_kept_T) for each in expected if each.is_floating_point()]
    actual = [_keep_rows(each, is_kept_T) for each in actual if each.is_floating_point()]
    _compare("results", expected, actual, tolerance)
    if any(each.requires_grad for each in expected):
        _compare("gradients", _gradients(expected, inputs[0]), _gradients(actual, inputs[1]), tolerance)


class _FollowNearTies(TorchFunctionMode):
    """Makes `topk` select what the compiled function has selected, where the scores differ only by rounding.

    In half precision, a tenth of the tokens can have such a tie among several hundred experts.
    """

    def __init__(self, results: Sequence[Tensor], tolerance: float) -> None:
        super().__init__()
        self._choices = {each.shape: each for each in results if each.dtype == torch.int64}
        self._tolerance = tolerance

    def __torch_function__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        if func not in (torch.topk, torch.Tensor.topk) or result.indices.shape not in self._choices:
            return result
        scores_TE = args[0]
        other_TK = self._choices[result.indices.shape].clamp(0, scores_TE.shape[-1] - 1)
        best_TK = result.values.sort().values
        gap_TK = (best_TK - scores_TE.gather(-1, other_TK).sort().values).abs()
        is_tied_T1 = (gap_TK <= self._tolerance * best_TK.abs().amax(-1, keepdim=True)).all(-1, keepdim=True)
        index_TK = other_TK.where(is_tied_T1, result.indices)
        return torch.return_types.topk((scores_TE.gather(-1, index_TK), index_TK))


def _tensors(values: Any) -> list[Tensor]:
    """Return the tensors among a region's results or arguments."""
    tensors: list[Tensor] = []
    for value in tree_leaves(values):
        if isinstance(value, nn.Module):
            tensors += value.parameters()
        elif isinstance(value, Tensor):
            tensors.append(value)
    return tensors


def _tolerance(tensors: Sequence[Tensor]) -> float:
    dtypes = {tensor.dtype for tensor in tensors if tensor.is_floating_point()}
    device_type = tensors[0].device.type
    if torch.is_autocast_enabled(device_type):
        dtypes.add(torch.get_autocast_dtype(device_type))
    return max([_FP32_TOLERANCE, *(_ROUNDINGS * torch.finfo(dtype).eps for dtype in dtypes)])


def _rows_with_equal_integers(expected: Sequence[Tensor], actual: Sequence[Tensor]) -> Tensor | None:
    """Return a mask of the rows whose integer results agree, or None if all do."""
    is_kept_T = None
    for first, second in zip(expected, actual, strict=True):
        if first.is_floating_point() or torch.equal(first, second):
            continue
        is_equal = first == second
        flipped = 1 - float(is_equal.float().mean())
        if flipped > _MAX_FLIPPED_SHARE:
            raise DisagreementError(f"{flipped:.0%} of its integer results differ from eager mode")
        is_equal_T = is_equal.reshape(len(first), -1).all(1)
        is_kept_T = is_equal_T if is_kept_T is None else is_kept_T & is_equal_T
    return is_kept_T


def _keep_rows(tensor: Tensor, is_kept_T: Tensor | None) -> Tensor:
    return tensor if is_kept_T is None or tensor.shape[:1] != is_kept_T.shape else tensor[is_kept_T]


def _gradients(results: Sequence[Tensor], args: Sequence[Any]) -> list[Tensor]:
    """Backpropagate the same random gradients in every call, without using the global random generators."""
    outputs = [result for result in results if result.requires_grad]
    generator = torch.Generator(outputs[0].device).manual_seed(0)
    gradients = [output.new_empty(output.shape).normal_(generator=generator) for output in outputs]
    leaves = [tensor for tensor in _tensors(args) if tensor.requires_grad]
    found = torch.autograd.grad(outputs, leaves, gradients, allow_unused=True)
    # An expanded zero takes no memory, which matters for the experts beside a router.
    return [
        leaf.new_zeros(()).expand_as(leaf) if gradient is None else gradient
        for leaf, gradient in zip(leaves, found, strict=True)
    ]


@torch.no_grad()
def _compare(what: str, expected: Sequence[Tensor], actual: Sequence[Tensor], tolerance: float) -> None:
    for first, second in zip(expected, actual, strict=True):
        error, scale = _norms(first, second)
        if not error <= tolerance * scale:
            difference = error / scale if scale else error
            raise DisagreementError(
                f"its {what} differ from eager mode by {difference:.1e}, where {tolerance:.1e} is allowed"
            )


def _norms(expected: Tensor, actual: Tensor) -> tuple[float, float]:
    """Return the L2 norms of the difference and of `expected`."""
    rows = max(1, _COMPARED_ELEMENTS // max(1, expected.shape[1:].numel()))
    chunks = (torch.atleast_1d(tensor).split(rows) for tensor in (expected, actual))
    errors = []
    scales = []
    for first, second in zip(*chunks, strict=True):
        is_finite = first.isfinite()  # Masked experts have infinite logits.
        reference = first.float().where(is_finite, 0)
        errors.append(float(torch.linalg.vector_norm(second.float().where(is_finite, 0) - reference)))
        scales.append(float(torch.linalg.vector_norm(reference)))
    return math.hypot(*errors), math.hypot(*scales)
