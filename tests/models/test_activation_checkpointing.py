"""Activation checkpointing preserves gradients and routing."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from moe_fragment.models.activation_checkpointing import recompute_layers
from tests.fleet.models import VOCABULARY, build


@pytest.mark.parametrize("kind", ["qwen3", "mixtral", "glm4", "fragment"])
def test_gradients_match_without_recomputation(kind: str) -> None:
    gradients = []
    tokens = torch.randint(0, VOCABULARY, (2, 9), generator=torch.Generator().manual_seed(0))
    for recompute in (False, True):
        model = build(kind)
        if recompute:
            recompute_layers(model)
        model(input_ids=tokens, labels=tokens, use_cache=False).loss.backward()
        gradients.append({name: parameter.grad for name, parameter in model.named_parameters()})
    for name, gradient in gradients[0].items():
        torch.testing.assert_close(gradients[1][name], gradient, rtol=1e-5, atol=1e-6, msg=name)


@pytest.mark.parametrize("kind", ["qwen3", "mixtral", "glm4", "fragment"])
def test_routing_is_replayed(kind: str) -> None:
    """The recomputation keeps its routing even if the router weights have changed."""
    model = build(kind)
    recompute_layers(model)
    chosen: list[torch.Tensor] = []

    def watch(_module: Any, inputs: tuple[Any, ...]) -> None:
        chosen.append(inputs[1].clone())

    for layer in model.model.layers:
        layer.mlp.experts.register_forward_pre_hook(watch)
    tokens = torch.randint(0, VOCABULARY, (2, 9), generator=torch.Generator().manual_seed(0))
    loss = model(input_ids=tokens, labels=tokens, use_cache=False).loss
    forward = list(chosen)
    with torch.no_grad():
        for name, parameter in model.named_parameters():
            if name.endswith(("mlp.gate.weight", "mlp.router.weight")):
                parameter.neg_()
    loss.backward()
    assert len(chosen) == 2 * len(forward) == 4
    for one, other in zip(forward, reversed(chosen[2:]), strict=True):
        assert torch.equal(one, other)


def test_only_routers_are_intercepted() -> None:
    model = build("qwen3")
    recompute_layers(model)
    recompute_layers(model)
    layer = model.model.layers[0]
    modes = []

    def count_modes(*_: Any) -> None:
        modes.append((torch._C._len_torch_function_stack(), torch._C._len_torch_dispatch_stack()))

    for module in (layer.self_attn, layer.mlp.gate, layer.mlp.experts):
        module.register_forward_pre_hook(count_modes)
    loss = model(input_ids=torch.arange(9)[None], use_cache=False).logits.sum()
    loss.backward(retain_graph=True)
    loss.backward()
    assert modes == [(0, 0), (1, 0), (0, 0)] * 3


def test_an_error_in_a_router_ends_the_interception() -> None:
    model = build("qwen3")
    recompute_layers(model)
    model.model.layers[0].mlp.gate.top_k = 100
    with pytest.raises(RuntimeError, match="out of range"):
        model(input_ids=torch.arange(9)[None], use_cache=False)
    assert torch._C._len_torch_function_stack() == 0
