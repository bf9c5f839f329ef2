"""Measured pipeline partitions use the planner's bytes per parameter."""

import pytest

from moe_fragment.backends.deepspeed.pipeline.layer_costs import (
    ParameterBytes,
    measure_costs,
    parameter_bytes,
)
from moe_fragment.models.placement import experts_of
from moe_fragment.placement import place_experts
from moe_fragment.planning.cost_model.model_state import zero_state
from tests.fleet.models import build

BF16 = {"bf16": {"enabled": True}, "data_types": {"grad_accum_dtype": "fp32"}}


def state_bytes(model, zero: int, **options) -> float:
    config = {**BF16, "zero_optimization": {"stage": zero}}
    placement = place_experts(["ada"], **experts_of(model))
    costs = measure_costs(model, config, placement, 0, width=8, sample=(1, 4), **options)
    return sum(cost.state_bytes for cost in costs)


@pytest.mark.parametrize(("zero", "expected"), [(1, 9.5), (2, 4.0), (3, 2.25)])
def test_partition_and_planner_agree(zero: int, expected: float) -> None:
    model = build("fragment", tie_word_embeddings=False)
    count = model.num_parameters()
    assert state_bytes(model, zero) == zero_state(count, "bf16", zero, 8).total_bytes == expected * count


def test_expert_parallelism_divides_the_experts_whole_state() -> None:
    model = build("fragment", tie_word_embeddings=False)
    experts = sum(parameter.numel() for parameter in model.parameters() if parameter.dim() == 3)
    trunk = model.num_parameters() - experts
    assert experts
    assert state_bytes(model, 1, expert_shares=[1] * 8) == 9.5 * trunk + 18 / 8 * experts
    assert state_bytes(model, 1, expert_shares=[7, *[1] * 7]) == 9.5 * trunk + 18 / 2 * experts


def test_offloading_saves_memory_only_on_an_accelerator() -> None:
    config = {**BF16, "zero_optimization": {"stage": 2, "offload_optimizer": {"device": "cpu"}}}
    assert parameter_bytes(config, 8, on_cpu=False) == ParameterBytes(trainable=2, frozen=2)
    assert parameter_bytes(config, 8, on_cpu=True) == ParameterBytes(trainable=4, frozen=2)
