"""`route_text` records the routers' decisions without modifying the model."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch

from moe_fragment.data.tokenizer import byte_tokenizer
from moe_fragment.experts import IMPLEMENTATION
from moe_fragment.models.fragment import fragment
from moe_fragment.models.routing import route_text
from moe_fragment.observe.text_routing import RoutedText, RoutingError
from moe_fragment.placement import place_experts
from tests.fabric.pair import fabrics
from tests.fleet.models import EXPERTS, LAYERS, build

KINDS = ("qwen3", "mixtral", "fragment")
TEXT = "Token by token."


def model_of(kind: str = "qwen3", **options: Any) -> Any:
    return build(kind, vocab_size=len(byte_tokenizer()), **options)


def route(model: Any, text: str) -> RoutedText:
    return route_text(model, byte_tokenizer(), text)


@pytest.mark.parametrize("kind", KINDS)
def test_records_the_top_k_of_the_routers_own_logits(kind: str) -> None:
    model = model_of(kind).eval()
    bias_E = torch.zeros(EXPERTS)
    if kind == "fragment":  # chosen with the bias, weighted without
        bias_E = torch.linspace(-0.3, 0.3, EXPERTS)
        for layer in model.model.layers:
            layer.mlp.gate.e_score_correction_bias.copy_(bias_E)
    routed = route(model, TEXT)
    with torch.no_grad():
        ids = torch.tensor([list(TEXT.encode())])
        logits = model(input_ids=ids, output_router_logits=True).router_logits
    assert routed.tokens == tuple(TEXT)
    assert routed.layers == tuple(range(LAYERS))
    assert routed.num_experts == EXPERTS
    for layer, logits_TE in enumerate(logits):
        scores_TE = logits_TE.sigmoid() if kind == "fragment" else logits_TE.softmax(-1)
        ids_TK = (scores_TE + bias_E).topk(2).indices
        weights_TK = scores_TE.gather(1, ids_TK)
        weights_TK = weights_TK / weights_TK.sum(1, keepdim=True) * (1.5 if kind == "fragment" else 1.0)
        order = weights_TK.argsort(1, descending=True)
        np.testing.assert_array_equal(routed.ids_LTK[layer], ids_TK.gather(1, order))
        np.testing.assert_allclose(routed.weights_LTK[layer], weights_TK.gather(1, order), rtol=1e-5)


@pytest.mark.parametrize("kind", KINDS)
def test_leaves_the_model_as_it_was(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    model = model_of(kind)
    model.lm_head.eval()  # a mode of its own, as frozen parts have
    before = [module.training for module in model.modules()], model.config.to_dict()
    state = {name: tensor.clone() for name, tensor in (*model.named_buffers(), *model.named_parameters())}

    def unchanged() -> bool:
        now = dict((*model.named_buffers(), *model.named_parameters()))
        return (
            before == ([module.training for module in model.modules()], model.config.to_dict())
            and all(torch.equal(tensor, now[name]) for name, tensor in state.items())
            and not any(module._forward_pre_hooks for module in model.modules())
        )

    route(model, TEXT)
    assert unchanged()
    with monkeypatch.context() as broken:
        broken.setattr(type(model.model.norm), "forward", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            route(model, TEXT)
    assert unchanged()


def test_a_character_of_several_tokens_is_numbered() -> None:
    routed = route(model_of(), "<é>\n你")
    assert routed.tokens == ("<", "é₁", "é₂", ">", "\n", "你₁", "你₂", "你₃")


def test_text_is_truncated_to_context_length() -> None:
    model = model_of(max_position_embeddings=6)
    routed = route(model, "longer than six")
    assert (routed.tokens, routed.left_out) == (tuple("longer"), 9)
    np.testing.assert_array_equal(routed.ids_LTK, route(model, "longer").ids_LTK)


def test_bad_input_gives_clear_errors() -> None:
    model = model_of()
    with pytest.raises(RoutingError, match="there is no text to route"):
        route(model, "")
    with pytest.raises(
        RoutingError, match="token id 122, but the model's vocabulary size is 64; use the model's own"
    ):
        route(build("qwen3"), "z")
    names = ("ada", "bob")
    fragment(model, place_experts(names, num_experts=EXPERTS, layers=LAYERS), fabrics(2)[0])
    assert model.config._experts_implementation == IMPLEMENTATION
    with pytest.raises(RoutingError, match="spread over clusters ada, bob; export the run"):
        route(model, TEXT)


def test_a_model_without_experts_is_refused() -> None:
    from transformers import LlamaConfig, LlamaForCausalLM

    config = LlamaConfig(hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=1)
    with pytest.raises(RoutingError, match="LlamaForCausalLM has no experts module"):
        route(LlamaForCausalLM(config), TEXT)


def test_mismatched_shapes_are_refused() -> None:
    ids, weights = np.zeros((1, 2, 2), np.int64), np.zeros((1, 1, 2))
    with pytest.raises(ValueError, match=r"weights_LTK: expected shape \(1, 2, 2\), got \(1, 1, 2\)"):
        RoutedText(tokens=("a", "b"), layers=(0,), num_experts=4, ids_LTK=ids, weights_LTK=weights)
