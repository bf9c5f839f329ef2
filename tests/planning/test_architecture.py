"""Tests the conversion of catalogue shapes to transformers configurations."""

from __future__ import annotations

import pytest

from moe_fragment.planning.architecture import to_transformers
from moe_fragment.planning.catalogue import models
from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.planning.shape import from_transformers
from moe_fragment.schema import ConfigError

UNKNOWN = ("Grok-1",)


@pytest.mark.parametrize("name", [name for name in models() if name not in UNKNOWN])
def test_shape_round_trips_through_transformers(name: str) -> None:
    from moe_fragment.data.tokenizer import byte_tokenizer
    from moe_fragment.settings.recipe import ModelConfig
    from moe_fragment.train.model_builder import model_configuration

    shape = models()[name].shape
    family, fields = to_transformers(shape)
    built = model_configuration(ModelConfig(architecture=family, config=fields), byte_tokenizer())
    result = count(from_transformers(built.to_dict()))
    if shape.num_experts:
        assert result == count(shape)
    else:  # one expert, and its router
        assert result.total == result.active == count(shape).total + shape.num_layers * shape.hidden_size


def test_shape_that_no_family_has_is_refused() -> None:
    """Grok-1 has four norms per layer."""
    with pytest.raises(ConfigError, match="no supported transformers model type has this architecture"):
        to_transformers(models()["Grok-1"].shape)
