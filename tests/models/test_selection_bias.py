"""Selection biases of transformers' routers are located and updated from the expert load."""

from __future__ import annotations

import pytest
import torch

from benchmarks.experts.families import small
from moe_fragment.models.moe_layers import expert_layers
from moe_fragment.models.selection_bias import selection_biases
from moe_fragment.train.model_builder import build_meta_model


@pytest.mark.parametrize("family", ["ernie4_5_moe", "deepseek_v3"])
def test_a_bias_is_a_buffer_that_follows_the_load(family: str) -> None:
    """Ernie registers its bias as a parameter, which requires grad after loading."""
    model = build_meta_model(small(family), "eager").to_empty(device="cpu").requires_grad_(True)
    names = set(model.state_dict())
    biases = selection_biases(model, expert_layers(model), 8)
    assert set(model.state_dict()) == names
    assert not [name for name, _ in model.named_parameters() if "correction_bias" in name]
    bias = biases[-1]
    assert bias is not None
    bias.values.fill_(3.0)
    bias.update(torch.tensor([9, 1, 1, 1, 1, 1, 1, 1]), rate=0.1)
    expected = torch.tensor([3 - 0.175] + [3 + 0.025] * 7)
    torch.testing.assert_close(bias.values.flatten(), expected)
