"""What keeps experts equally busy, and a rate for biases that a model does not have."""

from __future__ import annotations

import pytest

from benchmarks.experts.families import small
from moe_fragment import Recipe
from moe_fragment.models.load_balancing import balance_of, check_balance
from moe_fragment.schema import ConfigError
from moe_fragment.shipped import shipped
from moe_fragment.train.model_builder import outline


def check(family: str, *overrides: str) -> None:
    check_balance(outline(small(family), "eager"), Recipe.load(shipped("recipe")["demo"], overrides))


def test_what_keeps_experts_busy() -> None:
    """What a run warns of when there is nothing."""
    configuration = small("mixtral")
    for weight, balance in ((0.01, "loss"), (0.0, None)):
        configuration.router_aux_loss_coef = weight
        assert balance_of(outline(configuration, "eager")) == balance
    assert balance_of(outline(small("deepseek_v3"), "eager")) == "bias"


def test_a_rate_needs_a_bias() -> None:
    with pytest.raises(ConfigError, match="MixtralForCausalLM has no selection bias that it could move"):
        check("mixtral", "model.router_bias_update_rate=0.01")
    check("deepseek_v3", "model.router_bias_update_rate=0.01")
