"""Checks that a checkpoint has every tensor of its model, and reports a problem with the checkpoint's own names.

Transformers initializes missing tensors randomly and logs a warning. Here a missing tensor means a damaged or partly
copied checkpoint, which is refused.
"""

from __future__ import annotations

import difflib
import re

from moe_fragment.models.pretrained.tensors import TensorMismatchError
from moe_fragment.models.pretrained.weight_mapping import StoredWeights

_LAYER = re.compile(r"\.\d+\.")


def check_complete(weights: StoredWeights) -> None:
    """Raise `TensorMismatchError` if a tensor is missing, has another shape, or holds integers instead of weights."""
    keys = {name: group.keys[0] for group in weights.groups for name in group.names}
    for name, actual, expected in sorted(weights.loading_info["mismatched_keys"]):
        raise TensorMismatchError(
            f"has {keys.get(name, name)} of shape {list(actual)}, expected {list(expected)} from the model "
            "configuration"
        )
    if missing := sorted(weights.loading_info["missing_keys"]):
        key = _expected_key(missing[0], keys)
        more = f" and {len(missing) - 1} more tensor(s)" if len(missing) > 1 else ""
        if similar := _similar_unused_key(key, weights):
            raise TensorMismatchError(
                f"lacks {key}{more}, but has the unknown tensor {similar}; was it renamed?"
            )
        kind = type(weights.model).__name__
        raise TensorMismatchError(f"lacks {key}{more}; is it a complete checkpoint of a {kind}?")
    for name, parameter in weights.model.named_parameters():
        tensor = weights.tensors.get(keys.get(name, ""))
        if tensor is not None and parameter.is_floating_point() and not tensor.dtype.is_floating_point:
            raise TensorMismatchError(
                f"has {keys[name]} of dtype {tensor.dtype}, which is not a supported format for weights"
            )


def unused_tensor_warning(weights: StoredWeights) -> str | None:
    """Return a warning if the model's layers have further tensors in the checkpoint, such as biases or adapters.

    Other unused tensors are expected: they belong to a vision tower, or to layers for multi-token prediction.
    """
    prefix = f"{weights.model.base_model_prefix}."  # The keys of DeepSeek-V4 lack it.

    def layer_of(name: str) -> str | None:
        layer = _LAYER.search(name)
        return None if layer is None else name[: layer.end()].removeprefix(prefix)

    layers = {layer_of(name) for name, _ in weights.model.named_parameters()} - {None}
    unused = sorted(name for name in weights.loading_info["unexpected_keys"] if layer_of(name) in layers)
    if not unused:
        return None
    more = f" and {len(unused) - 1} more tensor(s)" if len(unused) > 1 else ""
    return (
        f"the checkpoint has {unused[0]}{more}, which {type(weights.model).__name__} does not use, so the model may "
        "differ from the published one; check that config.json belongs to these weights"
    )


def _expected_key(name: str, keys: dict[str, str]) -> str:
    """Return the key that the parameter `name` would have, judging by the same parameter of another layer."""
    layer = _LAYER.search(name)
    if layer is not None:
        for other, key in keys.items():
            if _LAYER.sub(layer[0], other, count=1) == name:
                return _LAYER.sub(layer[0], key, count=1)
    return name


def _similar_unused_key(key: str, weights: StoredWeights) -> str | None:
    """Return a tensor of the same layer that the model does not use, and whose key resembles `key`."""
    unused = weights.tensors.keys() - {used for group in weights.groups for used in group.keys}
    candidates = [
        other
        for other in sorted(unused)
        if _LAYER.findall(other) == _LAYER.findall(key) and other.split(".")[0] == key.split(".")[0]
    ]
    return next(iter(difflib.get_close_matches(key, candidates, n=1, cutoff=0.75)), None)
