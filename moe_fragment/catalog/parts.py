"""Sets of the parts of a model that are divided among clusters: experts, or the layers of a cross-cluster pipeline.

A set is a bit mask, so that planning takes no time per parameter. Bit `layer * num_experts + expert` stands for all
trained parameters of that expert. In a pipeline, bit `layer` stands for a decoder layer; the embeddings and the head go
with the first and the last one.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Collection, Iterable, Mapping
from typing import Annotated

from pydantic import BeforeValidator, PlainSerializer

from moe_fragment.placement import Placement

# Python refuses to parse decimal numbers of more than 4,300 digits, so JSON holds hexadecimal text.
Parts = Annotated[
    int,
    BeforeValidator(lambda value: int(value, 16) if isinstance(value, str) else value),
    PlainSerializer(lambda value: format(value, "x")),
]


def held_parts(placement: Placement, pipeline_layers: Mapping[str, int], clusters: Collection[str]) -> Parts:
    """Return the parts that any of `clusters` holds."""
    parts = 0
    if pipeline_layers:
        first_layer = 0
        for name, count in pipeline_layers.items():
            if name in clusters:
                parts |= ((1 << count) - 1) << first_layer
            first_layer += count
        return parts
    indices = [index for index, name in enumerate(placement.clusters) if name in clusters]
    for layer, held in placement.layers.items():
        experts = {expert for index in indices for expert in held[index]}
        parts |= sum(1 << expert for expert in experts) << (layer * placement.num_experts)
    return parts


def named_parts(names: Iterable[str], num_experts: int) -> Parts:
    """Return the experts among parameter names such as `model.layers.3.mlp.experts.down_proj#5`."""
    stacks: dict[str, int] = {}
    for name in names:
        stack, _, expert = name.partition("#")
        if expert:
            stacks[stack] = stacks.get(stack, 0) | 1 << int(expert)
    parts = 0
    for stack, experts in stacks.items():
        layer = next((int(word) for word in reversed(stack.split(".")) if word.isdigit()), 0)
        parts |= experts << (layer * num_experts)
    return parts


def layer_parts(layer: int, num_experts: int) -> Parts:
    """Return all experts of one layer."""
    return ((1 << num_experts) - 1) << (layer * num_experts)


def layout_of(placement: Placement, pipeline_layers: Mapping[str, int]) -> str:
    """Return a hash of the cluster list and of which cluster holds which part."""
    return short_hash([placement.to_dict(), dict(pipeline_layers)])


def short_hash(value: object) -> str:
    """Return a hash of a JSON value that does not depend on the order of its keys."""
    return hashlib.blake2b(json.dumps(value, sort_keys=True).encode(), digest_size=8).hexdigest()
