"""Keeps `save_pretrained` and `push_to_hub` from writing one rank's part of a model as if it were the whole."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import nn
from torch.distributed.tensor import DTensor

from moe_fragment.models.fsdp_support import is_fully_sharded
from moe_fragment.models.peft_support import unwrap_peft
from moe_fragment.schema import ConfigError

_GUARDED = "refuses_partial_model"


def is_sharded(parameter: torch.Tensor) -> bool:
    """Return whether ZeRO-3 or FSDP currently keeps only a shard of `parameter` on this rank."""
    # ZeRO-3 leaves an empty vector in its place. An empty stack of experts has more dimensions.
    return isinstance(parameter, DTensor) or parameter.shape == (0,)


def guard_saving(model: nn.Module) -> None:
    """Guard the fragmented model inside `model`, its decoder, and a peft model around it."""
    fragmented = next(module for module in model.modules() if "fragmented" in vars(module))
    for module in model.modules():
        for name in ("save_pretrained", "push_to_hub"):
            if hasattr(type(module), name) and not hasattr(getattr(module, name), _GUARDED):
                setattr(module, name, _guarded(getattr(module, name), module, fragmented))


def _guarded(method: Callable[..., Any], owner: Any, model: Any) -> Callable[..., Any]:
    @functools.wraps(method)
    def guarded(*args: Any, **kwargs: Any) -> Any:
        arguments = {**inspect.signature(method).bind(*args, **kwargs).arguments, **kwargs}
        if problem := _find_problem(owner, model, arguments.get("state_dict")):
            raise ConfigError(
                f"{method.__name__}() would write an incomplete model, because {problem}. Call "
                "fleet.save_model(directory) on all ranks, or run `moe-fragment export` on the run directory"
            )
        return method(*args, **kwargs)

    setattr(guarded, _GUARDED, True)
    return guarded


def _find_problem(owner: Any, model: Any, given: Mapping[str, torch.Tensor] | None) -> str:
    """Say why `owner` cannot save `model`, or return an empty string. `given` is the caller's own state dict."""
    fragmented = model.fragmented
    if fragmented.is_stage:
        return "this rank holds only one pipeline stage"
    if fragmented.tensor_parallel is not None:
        return "tensor parallelism splits the weights among ranks"
    saves_adapter = unwrap_peft(owner) is not owner or getattr(owner, "_hf_peft_config_loaded", False)
    parameters = dict(model.named_parameters())
    if saves_adapter:
        parameters = {
            name: value for name, value in parameters.items() if value.requires_grad or "lora_" in name
        }
    elif any("lora_" in name for name in (*parameters, *fragmented.unsharded)):
        return "the LoRA adapters are not merged into the weights"
    elif any(fragmented.quantized()):
        return "quantized experts are not part of the state dict"
    for name, _, stack in fragmented.stacked():
        is_omitted = saves_adapter and not stack.requires_grad
        is_given = (
            given is not None and name in given and given[name].shape == fragmented.unsharded[name].shape
        )
        if is_omitted or is_given:
            continue
        held = len(fragmented.expert_ids(name))
        if held < fragmented.placement.num_experts:
            return f"this rank holds {held} of the {fragmented.placement.num_experts} experts of {name}"
        if fragmented.parallel is not None:
            return "expert parallelism keeps the experts outside the state dict"
    # A state dict has empty tensors in place of ZeRO-3's partitioned parameters.
    is_gathered = given is not None and all(
        value.numel() and not is_sharded(value) for value in given.values()
    )
    # FSDP's state dict has shards even while the weights are gathered.
    if (is_fully_sharded(owner) or any(map(is_sharded, parameters.values()))) and not is_gathered:
        return "ZeRO-3 or FSDP shards the weights among ranks"
    return ""
