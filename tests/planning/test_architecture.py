"""Shapes of the catalogue as configurations that transformers builds."""

from __future__ import annotations

import pytest

from moe_fragment.planning.architecture import to_transformers
from moe_fragment.planning.catalogue import models
from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.planning.shape import from_transformers
from moe_fragment.schema import ConfigError

UNKNOWN = ("Grok-1",)


@pytest.mark.parametrize("name", [name for name in models() if name not in UNKNOWN])
def test_configuration_has_the_shape_it_was_made_of(name: str) -> None:
    """Transformers knows all its fields, and the planner counts as many parameters in it."""
    from moe_fragment.data.tokenizer import byte_tokenizer
    from moe_fragment.settings.recipe import ModelConfig
    from moe_fragment.train.model_builder import model_configuration

    shape = models()[name].shape
    family, fields = to_transformers(shape)
    built = model_configuration(ModelConfig(architecture=family, config=fields), byte_tokenizer())
    found = count(from_transformers(built.to_dict()))
    if shape.num_experts:
        assert found == count(shape)
    else:  # one expert, and its router
        assert found.total == found.active == count(shape).total + shape.num_layers * shape.hidden_size


def test_shape_that_no_family_has_is_refused() -> None:
    """Four norms per layer."""
    with pytest.raises(ConfigError, match="no transformers configuration is known to have this shape"):
        to_transformers(models()["Grok-1"].shape)
