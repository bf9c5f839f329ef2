"""The arguments of `FleetManager.build`."""

from pathlib import Path

import peft
import pytest
import torch

from moe_fragment import ConfigError, LoraConfig, ModelConfig, OptimizerConfig, Recipe
from moe_fragment.building.spec import model_settings
from moe_fragment.settings.train import ScriptTrainConfig


def test_arguments_become_a_model_section():
    expected = ModelConfig(pretrained="base", lora=LoraConfig(r=4), attention="eager")
    assert model_settings(Path("base"), {"r": 4}, {"attention": "eager"}) == expected
    assert model_settings(expected, None, {}) == expected


@pytest.mark.parametrize(
    ("targets", "expected"), [("all-linear", None), (["v_proj", "q_proj"], ["q_proj", "v_proj"])]
)
def test_peft_configuration_keeps_its_own_values(targets, expected):
    lora = peft.LoraConfig(target_modules=targets, task_type="CAUSAL_LM")
    assert model_settings("base", lora, {}).lora == LoraConfig(r=8, lora_alpha=8, target_modules=expected)


@pytest.mark.parametrize(
    ("model", "lora", "options", "message"),
    [
        (torch.nn.Identity(), None, {}, "already loaded to FleetManager.fragment"),
        ("", None, {}, "expected a model's name"),
        ("base", peft.LoraConfig(use_dora=True), {}, "lora.use_dora=True is not supported"),
        ("base", peft.LoraConfig(modules_to_save=["lm_head"]), {}, "lora.modules_to_save"),
        ("base", peft.LoraConfig(task_type="SEQ_CLS"), {}, "lora.task_type"),
        ("base", peft.IA3Config(), {}, "expected a LoraConfig, got IA3Config"),
        ("base", {"r": 0}, {}, "FleetManager.build: lora.r"),
        ("base", None, {"activation_checkpoint": True}, "activation_checkpointing"),
    ],
)
def test_unsupported_argument_is_refused(model, lora, options, message):
    with pytest.raises(ConfigError, match=message):
        model_settings(model, lora, options)


def test_optimizer_has_the_settings_and_defaults_of_recipes():
    assert OptimizerConfig.of(ScriptTrainConfig()) == OptimizerConfig()
    train = Recipe.load("demo", ["train.optimizer=muon", "train.muon_momentum=0.5"]).train
    fields = OptimizerConfig.of(train).train_fields()
    assert fields == {name: getattr(train, name) for name in fields}
    with pytest.raises(ValueError, match="learning_rate"):
        OptimizerConfig(learning_rate=-1)
