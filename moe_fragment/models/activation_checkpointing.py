"""Activation checkpointing of decoder layers with deterministic routing.

Rounding can differ in a recomputation (another kernel, another order of atomics), so any router could send a token
to other experts than in the first forward. The indices of a router's `topk` calls are therefore recorded and
replayed. Their values, which have a gradient, are recomputed.

Intercepting torch functions in Python is slow, so it is limited to the few calls between the start of an MoE block
and its experts. A router that sets `replays_top_k` needs none of it, and stays compilable.
"""

from __future__ import annotations

from collections import Counter
from contextlib import ExitStack
from contextvars import ContextVar
from typing import Any

import torch
from torch import nn
from torch.overrides import TorchFunctionMode

from moe_fragment.experts.counts import RoutingCache, replay
from moe_fragment.models.moe_layers import is_experts_module
from moe_fragment.models.regions import recompute_regions
from moe_fragment.settings.activation_checkpointing import Level, is_layer_recomputed, recomputed_fraction

_router_scope: ContextVar[ExitStack | None] = ContextVar("router_scope", default=None)
"""Holds `_TopKReplay` while a router runs. It is None outside of checkpointed layers."""


class _TopKReplay(TorchFunctionMode):
    """Makes every `topk` in a recomputation return the indices of the first forward."""

    def __torch_function__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if func is torch.topk or func is torch.Tensor.topk:
            func = _topk
        return func(*args, **(kwargs or {}))


def _topk(input: torch.Tensor, k: int, dim: int = -1, *args: Any, **kwargs: Any) -> Any:  # noqa: A002
    """Compute or replay `torch.topk`, whose argument names this function shares."""
    indices = replay(lambda: input.detach().topk(k, dim, *args, **kwargs).indices)
    # The first forward gathers too, because both passes must save the same tensors for backward.
    return torch.return_types.topk((input.gather(dim, indices), indices))


class _LayerPass:
    """The context of a layer's first forward or of its recomputations. It can be entered repeatedly."""

    def __init__(self, routing: RoutingCache, *, replays: bool) -> None:
        self._routing = routing
        self._replays = replays
        self._cleanup = ExitStack()

    def __enter__(self) -> None:
        self._routing.enter(replays=self._replays)
        self._cleanup.callback(self._routing.leave)
        scope = self._cleanup.enter_context(ExitStack())
        self._cleanup.callback(_router_scope.reset, _router_scope.set(scope))

    def __exit__(self, *_error: Any) -> None:
        self._cleanup.close()


def _contexts() -> tuple[_LayerPass, _LayerPass]:
    routing = RoutingCache()
    return _LayerPass(routing, replays=False), _LayerPass(routing, replays=True)


def _begin_routing(_module: nn.Module, _inputs: Any) -> None:
    if (scope := _router_scope.get()) is not None:
        scope.close()  # An earlier block may have skipped its experts.
        scope.enter_context(_TopKReplay())


def _end_routing(_module: nn.Module, _inputs: Any) -> None:
    if (scope := _router_scope.get()) is not None:
        scope.close()


def _hook_routers(model: nn.Module) -> None:
    for name, module in model.named_modules():
        if not is_experts_module(module) or _end_routing in module._forward_pre_hooks.values():
            continue
        block_name = name.replace(".base_layer", "").rpartition(".")[0]  # peft may have wrapped the experts.
        block = model.get_submodule(block_name)
        if any(getattr(child, "replays_top_k", False) for child in block.modules()):
            continue
        # Some families have no MoE block, and their decoder layer calls the router and the experts itself.
        is_decoder_layer = block_name.rpartition(".")[2].isdigit()
        first = getattr(block, "router", block) if is_decoder_layer else block
        first.register_forward_pre_hook(_begin_routing)
        module.register_forward_pre_hook(_end_routing)


def recompute_layers(model: Any, level: Level = True) -> None:
    """Enable a level of activation checkpointing for the decoder layers of a transformers model.

    The recomputation sends each token to the same experts as the original forward pass.
    """
    if recomputed_fraction(level):
        model.activation_checkpointing_enable(checkpoint_options(model))
    if level is True:
        return
    positions: Counter[bool] = Counter()
    layers = [module for module in model.modules() if hasattr(type(module), "gradient_checkpointing")]
    for layer in layers:
        has_experts = any(map(is_experts_module, layer.modules()))
        layer.gradient_checkpointing = is_layer_recomputed(level, positions[has_experts])
        positions[has_experts] += 1
        if not layer.gradient_checkpointing:
            recompute_regions(layer)


def checkpoint_options(model: nn.Module) -> dict[str, Any]:
    """Prepare the routers of `model`, and return the arguments with which `torch.utils.checkpoint` replays them."""
    _hook_routers(model)
    # Reentrant checkpointing would run a nested backward.
    return {"use_reentrant": False, "context_fn": _contexts}
