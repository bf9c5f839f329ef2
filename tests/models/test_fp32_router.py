"""Routers that transformers keeps in fp32 still compute in fp32 after the model is cast to bf16."""

from __future__ import annotations

import copy

import pytest
import torch
from transformers import AutoModelForCausalLM

from benchmarks.experts.families import small
from moe_fragment.models.fragment import fragment
from moe_fragment.models.moe_layers import expert_layers
from moe_fragment.placement import place_experts
from tests.fabric.pair import NAMES, fabrics


@pytest.mark.parametrize("family", ["inkling2_text", "deepseek_v3"])
def test_a_router_that_transformers_keeps_in_fp32(family: str) -> None:
    """DeepSpeed#7747: Inkling2 multiplies fp32 vectors by its weight as it is; DeepSeek-V3 casts the weight itself."""
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(small(family), dtype=torch.float32)
    layers = expert_layers(model)
    name = layers[0].name.replace("experts", "gate")
    plain = copy.deepcopy(model.get_submodule(name))
    placement = place_experts(NAMES[:1], num_experts=8, layers=[layer.index for layer in layers])
    fragment(model, placement, fabrics(1)[0]).bfloat16()
    router = model.get_submodule(name)
    hidden = torch.randn(1, 50, 32, dtype=torch.bfloat16)
    for found, expected in zip(router(hidden), plain.bfloat16().float()(hidden), strict=True):
        assert torch.equal(found, expected)
    router(hidden)[1].square().sum().backward()
    assert router.weight.dtype == router.weight.grad.dtype == torch.bfloat16
    assert router.weight.grad.any()
