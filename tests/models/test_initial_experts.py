"""Reloading the experts of a model that a script has loaded."""

import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from moe_fragment import ConfigError
from moe_fragment.models.initial_experts import InitialExperts
from tests.fleet.finetuning import save_base

NAME = "model.layers.1.mlp.experts.gate_up_proj"


def test_experts_are_read_from_the_pretrained_files(tmp_path):
    model = AutoModelForCausalLM.from_pretrained(save_base(tmp_path), dtype=torch.float32)
    values = InitialExperts.of_loaded(model, keep=False).read(NAME, [4, 1])
    assert torch.equal(values.float(), model.get_parameter(NAME)[[4, 1]])


def test_files_with_other_weights_are_refused(tmp_path):
    model = AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(save_base(tmp_path)))
    assert not InitialExperts.of_loaded(model, keep=True).is_pretrained
    with pytest.raises(ConfigError, match="do not match the model"):
        InitialExperts.of_loaded(model, keep=False).read(NAME, [0])
