"""Activation checkpointing preserves gradients and routing."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

import pytest
import torch

from moe_fragment.building.spec import model_settings
from moe_fragment.models.activation_checkpointing import recompute_layers
from moe_fragment.schema import ConfigError
from moe_fragment.settings.activation_checkpointing import LEVELS
from tests.fleet.models import VOCABULARY, build


@pytest.mark.parametrize("level", LEVELS[1:])
@pytest.mark.parametrize("kind", ["qwen3", "mixtral", "glm4", "fragment", "latent"])
def test_gradients_match_without_recomputation(kind: str, level: Any) -> None:
    gradients = []
    tokens = torch.randint(0, VOCABULARY, (2, 9), generator=torch.Generator().manual_seed(0))
    for recompute in (False, True):
        model = build(kind)
        if recompute:
            recompute_layers(model, level)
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


def test_each_level_saves_less_than_the_one_before() -> None:
    saved_bytes = []
    for level in LEVELS:
        model = build("fragment", num_hidden_layers=4)
        if level:
            recompute_layers(model, level)
        saved: list[torch.Tensor] = []
        with torch.autograd.graph.saved_tensors_hooks(saved.append, lambda _: None):
            model(input_ids=torch.arange(32)[None], use_cache=False)
        storages = {tensor.untyped_storage() for tensor in saved}
        storages -= {parameter.untyped_storage() for parameter in model.parameters()}
        saved_bytes.append(sum(storage.nbytes() for storage in storages))
    assert all(less < 0.95 * more for more, less in pairwise(saved_bytes)), saved_bytes


def test_a_fraction_applies_to_moe_layers_and_dense_layers_alike() -> None:
    model = build("latent")
    recompute_layers(model, 0.5)
    assert [layer.gradient_checkpointing for layer in model.model.layers] == [True, True, False, False]


@pytest.mark.parametrize(
    ("given", "level"),
    [(True, True), ("yes", True), (0, False), (1.0, True), (0.5, 0.5), ("selective", "selective")],
)
def test_levels_are_parsed(given: Any, level: Any) -> None:
    parsed = model_settings("name", None, {"activation_checkpointing": given}).activation_checkpointing
    assert (type(parsed), parsed) == (type(level), level)


@pytest.mark.parametrize("given", [2, -0.5, 1.5, float("nan"), "half", None, [0.5]])
def test_other_values_are_refused(given: Any) -> None:
    with pytest.raises(ConfigError, match="activation_checkpointing: expected false, selective, a fraction"):
        model_settings("name", None, {"activation_checkpointing": given})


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
