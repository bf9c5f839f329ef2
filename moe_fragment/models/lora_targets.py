"""Translates LoRA targets such as `gate_proj` into the fused weights of routed experts.

peft does this only for the families whose experts were separate linear layers in transformers 4. This module applies
the same rule to all families, so that one list of targets has one meaning.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Any

from moe_fragment.schema import ConfigError

_GATE_UP = "gate_up_proj"
_HALVES = {"gate_proj": "gate", "w1": "gate", "up_proj": "up", "w3": "up"}
_FUSED_NAMES = {**dict.fromkeys(_HALVES, _GATE_UP), "w2": "down_proj"}


def matches(target: str, names: Sequence[str]) -> bool:
    """Return whether `target` is a suffix of any of the dotted `names`."""
    return any(f".{name}".endswith(f".{target}") for name in names)


def target_experts(config: Any, linears: Sequence[str], stacks: Sequence[str]) -> list[str]:
    """Add the expert weights that `config.target_modules` names to `config.target_parameters`, in place.

    Args:
        config: a `peft.LoraConfig`.
        linears: the names of the linear layers that can be adapted.
        stacks: the names of the routed experts' weights.

    Returns:
        A note for each expert weight that is named but cannot be adapted.

    Raises:
        ConfigError: such a target matches no linear layer either.
    """
    notes = []
    for parameter, targets in _targets_by_parameter(sorted(config.target_modules), stacks).items():
        suffixes = [target.rpartition(".")[2] for target in targets if target != parameter]
        halves = {_HALVES[suffix] for suffix in suffixes if suffix in _HALVES}
        experts_only = {target for target in targets if not matches(target, linears)}
        problem = ""
        if config.lora_dropout:
            problem = "peft has no dropout for routed experts; set lora_dropout to 0"
        elif len(halves) == 1 and parameter not in targets:
            problem = "the gate and up projections are fused; name both in target_modules"
        if problem:
            note = f"model.lora: the routed experts' {parameter} cannot be adapted, because {problem}"
            if experts_only:
                raise ConfigError(note)
            notes.append(note)
            continue
        config.target_modules -= experts_only
        config.target_parameters.append(parameter)
        if len(halves) == 2:  # one adapter stands for two, at the same scaling
            config.rank_pattern[rf".*\.{_GATE_UP}"] = 2 * config.r
            config.alpha_pattern[rf".*\.{_GATE_UP}"] = 2 * config.lora_alpha
    return notes


def _targets_by_parameter(targets: Sequence[str], stacks: Sequence[str]) -> dict[str, list[str]]:
    by_parameter = defaultdict(list)
    for target in targets:
        parent, dot, name = target.rpartition(".")
        fused = parent + dot + _FUSED_NAMES.get(name, name)
        if matches(target, stacks):
            by_parameter[target].append(target)
        elif matches(fused, stacks):
            by_parameter[fused].append(target)
    return by_parameter
