"""Prepares the tensors of a checkpoint for `from_pretrained`, which is given their shapes but none of their data.

Transformers spends about a millisecond on each tensor, and a large model has 70,000 expert matrices. The experts of a
layer are therefore checked against each other here, and transformers sees only the shape of their stack.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import Any

import torch

from moe_fragment.models.pretrained.conversions import Conversions
from moe_fragment.models.pretrained.expert_tensors import (
    FUSED_PROJECTIONS,
    FusedExperts,
    check_series,
    expert_series,
)
from moe_fragment.models.pretrained.tensors import LazyTensor, TensorMismatchError
from moe_fragment.prose import join_names


def fuse_experts(
    tensors: Mapping[str, LazyTensor], conversions: Conversions, *, always: bool
) -> dict[str, LazyTensor]:
    """Replace separately stored experts by `FusedExperts` where transformers would not stack them, or `always`.

    Raises:
        TensorMismatchError: the experts of a layer are incomplete or differ in shape.
    """
    series = expert_series(tensors)
    result = dict(tensors)
    for module in dict.fromkeys(first.rpartition(".0.")[0] for first in series):
        for parameter, projections in FUSED_PROJECTIONS.items():
            # Some quantizers wrap the experts of Gemma 4 in a module `moe`.
            keys = (f"{path}.{parameter}" for path in (module, module.replace(".moe.experts", ".experts")))
            key = next((key for key in keys if _is_plain_stack(conversions, key)), None)
            firsts = [f"{module}.0.{projection}.weight" for projection in projections]
            stored = [first for first in firsts if first in series]
            if key is None or key in tensors or not stored:
                continue
            if not always and conversions.stack_of(stored[0]) is not None:
                continue
            experts = len(conversions.state[conversions.target(key).name])
            ordered = [check_series(tensors, first, series.get(first, []), experts) for first in firsts]
            if len({tensors[first].shape for first in firsts}) > 1:
                raise _unequal_projections(tensors, firsts)
            result[key] = FusedExperts([{part: result.pop(part) for part in parts} for parts in ordered])
    return result


def stacked_shapes(
    tensors: Mapping[str, LazyTensor], conversions: Conversions
) -> tuple[dict[str, tuple[int, ...]], set[str]]:
    """Return the shape of each parameter that transformers stacks from separate experts, and the keys of those.

    Raises:
        TensorMismatchError: the experts of a layer are incomplete or differ in shape.
    """
    firsts: dict[str, list[str]] = defaultdict(list)
    stacked: set[str] = set()
    for first, keys in expert_series(tensors).items():
        if (name := conversions.stack_of(first)) is not None:
            stacked.update(check_series(tensors, first, keys, len(conversions.state[name])))
            firsts[name].append(first)

    def outline(key: str, dtype: torch.dtype) -> torch.Tensor:
        return torch.empty(tensors[key].shape, dtype=dtype, device="meta")

    shapes = {}
    for name, keys in firsts.items():
        try:
            single = conversions.convert(name, keys, outline)[name]
        except RuntimeError:
            raise _unequal_projections(tensors, keys) from None
        expected = conversions.state[name].shape
        if single.shape[1:] != expected[1:]:
            raise TensorMismatchError(
                f"has {_describe(tensors, keys)}, but the model configuration needs {list(expected[1:])} for each "
                f"expert of {name}"
            )
        shapes[name] = tuple(expected)
    return shapes, stacked


def _is_plain_stack(conversions: Conversions, key: str) -> bool:
    """Return whether the tensor `key` would load unchanged as [experts, outputs, inputs], with gate before up."""
    name, pattern = conversions.target(key)
    if pattern is not None or name not in conversions.state:
        return False
    module: Any = conversions.model.get_submodule(name.rpartition(".")[0])
    return not getattr(module, "is_transposed", True) and getattr(module, "is_concatenated", True)


def _unequal_projections(tensors: Mapping[str, LazyTensor], keys: list[str]) -> TensorMismatchError:
    return TensorMismatchError(f"has {_describe(tensors, keys)}, which cannot be fused")


def _describe(tensors: Mapping[str, LazyTensor], keys: list[str]) -> str:
    return join_names(f"{key} of shape {list(tensors[key].shape)}" for key in keys)
