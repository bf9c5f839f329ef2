"""Detection of a model's load-balancing method, and validation of the bias update rate."""

from __future__ import annotations

import pytest

from benchmarks.experts.families import small
from moe_fragment import Recipe
from moe_fragment.models.load_balancing import balancing_method, check_balance
from moe_fragment.schema import ConfigError
from moe_fragment.shipped import shipped
from moe_fragment.train.model_builder import build_meta_model


def check(family: str, *overrides: str) -> None:
    check_balance(
        build_meta_model(small(family), "eager"), Recipe.load(shipped("recipe")["demo"], overrides).model
    )


def test_balancing_method_is_detected() -> None:
    """A run warns if there is none."""
    configuration = small("mixtral")
    for weight, balance in ((0.01, "loss"), (0.0, None)):
        configuration.router_aux_loss_coef = weight
        assert balancing_method(build_meta_model(configuration, "eager")) == balance
    assert balancing_method(build_meta_model(small("deepseek_v3"), "eager")) == "bias"


def test_a_rate_needs_a_bias() -> None:
    with pytest.raises(ConfigError, match="this setting does not apply to the routers of MixtralForCausalLM"):
        check("mixtral", "model.router_bias_update_rate=0.01")
    check("deepseek_v3", "model.router_bias_update_rate=0.01")
