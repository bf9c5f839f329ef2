"""Applies the rules by which transformers renames, stacks and fuses the tensors of a checkpoint."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from functools import partial
from typing import Any, NamedTuple

import torch
from transformers.conversion_mapping import get_checkpoint_conversion_mapping, get_model_conversion_mapping
from transformers.core_model_loading import (
    MergeModulelist,
    WeightConverter,
    WeightRenaming,
    rename_source_key,
)

from moe_fragment.models.pretrained.expert_tensors import EXPERT, with_expert
from moe_fragment.models.pretrained.multimodal import text_key


class Target(NamedTuple):
    """Where a checkpoint tensor goes."""

    name: str
    """The parameter or buffer, which the model may not have. If a tensor is split into several, the first of them."""
    pattern: str | None
    """The pattern of the `WeightConverter` that matches the tensor, if any."""


class Conversions:
    """The conversion rules of one model.

    Args:
        multimodal: whether `model` is the text model of a multimodal checkpoint.
    """

    def __init__(self, model: Any, *, multimodal: bool) -> None:
        self.model = model
        self.state: Mapping[str, torch.Tensor] = model.state_dict()
        self._multimodal = multimodal
        self._rules = get_model_conversion_mapping(model)
        self._renamings = [rule for rule in self._rules if isinstance(rule, WeightRenaming)]
        self._converters = [rule for rule in self._rules if isinstance(rule, WeightConverter)]
        self._stacks: dict[str, Target] = {}

    def text_key(self, key: str) -> str:
        """Return the key under which transformers would find the tensor `key` in a checkpoint of this model."""
        return text_key(key) if self._multimodal else key

    def target(self, key: str) -> Target:
        """Return where the tensor `key` goes. The experts of one stack share a single search through the rules."""
        first = with_expert(key, 0)
        if first in self._stacks:
            return self._stacks[first]
        target = self._rename(self.text_key(key))
        if target.pattern is not None and not EXPERT.search(target.name):
            self._stacks[first] = target
        return target

    def stack_of(self, key: str) -> str | None:
        """Return the parameter that the expert's tensor `key` becomes a part of, if it becomes part of exactly one."""
        name, pattern = self.target(key)
        if pattern is None or name not in self.state or not EXPERT.search(key) or EXPERT.search(name):
            return None
        converter = self.converter(pattern)
        return name if len(converter.target_patterns) == 1 and _stacks_experts(converter) else None

    def runs_on_cpu(self, key: str) -> bool:
        """Return whether the model uses the tensor `key`, and transformers insists on converting it on the CPU."""
        name, pattern = self.target(key)
        if pattern is None or name not in self.state:
            return False
        return bool(getattr(self.converter(pattern), "force_cpu", False))

    def converter(self, pattern: str | None) -> Any:
        """Return the `WeightConverter` that has the source `pattern`."""
        return next(rule for rule in self._converters if pattern in rule.source_patterns)

    def used_rules(self) -> list[Any]:
        """Return the rules that have matched a key so far."""
        return [rule for rule in self._rules if rule.was_used()]

    def convert(
        self, name: str, keys: Sequence[str], read: Callable[[str, torch.dtype], torch.Tensor]
    ) -> dict[str, torch.Tensor]:
        """Convert checkpoint tensors to the model's layout, and return the results by parameter name.

        `keys` names the checkpoint tensors that make up the model parameter `name`. `read(key, dtype)` loads one
        checkpoint tensor.
        """
        conversion: Any = None
        for key in keys:
            pattern = self.target(key).pattern
            if conversion is None and pattern is None:
                conversion = WeightRenaming(key, name)
            elif conversion is None:
                conversion = deepcopy(self.converter(pattern))
            conversion.add_tensor(name, key, pattern or key, partial(read, key, self.state[name].dtype))
        converted = conversion.convert(name, model=self.model, config=self.model.config)
        return {name: value[0] if isinstance(value, list) else value for name, value in converted.items()}

    def _rename(self, key: str) -> Target:
        prefix = self.model.base_model_prefix
        name, pattern = rename_source_key(key, self._renamings, self._converters, prefix, self.state)
        if name not in self.state and key in self.state:
            return Target(*rename_source_key(key, [], [], prefix, self.state))
        return Target(name, pattern)


def reads_separate_experts(model_types: Sequence[str]) -> bool:
    """Return whether transformers can load one tensor per expert into a model that consists of these types."""
    rules = [rule for name in model_types for rule in get_checkpoint_conversion_mapping(name) or ()]
    return any(isinstance(rule, WeightConverter) and _stacks_experts(rule) for rule in rules)


def _stacks_experts(converter: Any) -> bool:
    first = converter.operations[0]
    return type(first) is MergeModulelist and first.dim == 0
