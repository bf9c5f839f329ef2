"""Measured pipeline partitions use the planner's bytes per parameter."""

import itertools

import pytest

from moe_fragment.backends.deepspeed.pipeline import layer_costs
from moe_fragment.backends.deepspeed.pipeline.layer_costs import (
    ParameterBytes,
    measure_costs,
    parameter_bytes,
)
from moe_fragment.models.placement import experts_of
from moe_fragment.models.trainable import select_trainable
from moe_fragment.placement import place_experts
from moe_fragment.planning.cost_model.model_state import zero_state
from moe_fragment.settings.model import ModelConfig
from tests.fleet.models import build

BF16 = {"bf16": {"enabled": True}, "data_types": {"grad_accum_dtype": "fp32"}}


def state_bytes(model, zero: int, **options) -> float:
    config = {**BF16, "zero_optimization": {"stage": zero}}
    placement = place_experts(["ada"], **experts_of(model))
    costs = measure_costs(model, config, placement, 0, width=8, sample=(1, 4), **options)
    return sum(cost.state_bytes for cost in costs)


@pytest.mark.parametrize(("zero", "expected"), [(1, 7.5), (2, 4.0), (3, 2.25)])
def test_partition_and_planner_agree(zero: int, expected: float) -> None:
    model = build("fragment", tie_word_embeddings=False)
    count = model.num_parameters()
    assert state_bytes(model, zero) == zero_state(count, "bf16", zero, 8).total_bytes == expected * count


def test_expert_parallelism_divides_the_experts_whole_state() -> None:
    model = build("fragment", tie_word_embeddings=False)
    experts = sum(parameter.numel() for parameter in model.parameters() if parameter.dim() == 3)
    trunk = model.num_parameters() - experts
    assert experts
    assert state_bytes(model, 1, expert_shares=[1] * 8) == 7.5 * trunk + 18 / 8 * experts
    assert state_bytes(model, 1, expert_shares=[7, *[1] * 7]) == 7.5 * trunk + 18 / 2 * experts


def test_offloading_saves_memory_only_on_an_accelerator() -> None:
    config = {**BF16, "zero_optimization": {"stage": 2, "offload_optimizer": {"device": "cpu"}}}
    assert parameter_bytes(config, 8, on_cpu=False) == ParameterBytes(trainable=2, frozen=2)
    assert parameter_bytes(config, 8, on_cpu=True) == ParameterBytes(trainable=4, frozen=2)


@pytest.mark.parametrize("adapted", [False, True])
def test_one_layer_of_each_kind_is_profiled(monkeypatch: pytest.MonkeyPatch, adapted: bool) -> None:
    model = build("qwen3", num_hidden_layers=6, mlp_only_layers=[0])
    if adapted:
        select_trainable(model, ModelConfig(pretrained="base", lora={"r": 2}), None)
        model.to_empty(device="cpu")  # The adapters have no values yet.
    model.model.layers[2].requires_grad_(False)
    model.config.layer_types = [*["full_attention"] * 5, "sliding_attention"]
    counter = itertools.count()
    monkeypatch.setattr(layer_costs, "_profile", lambda *_: (next(counter), 0.0))
    placement = place_experts(["ada"], **experts_of(model))
    costs = measure_costs(model, {}, placement, 0, width=1, sample=(1, 4))
    # Only decoder layers 1, 3 and 4 are alike.
    assert [cost.seconds for cost in costs] == [0, 1, 2, 3, 2, 2, 4, 5, 6]
