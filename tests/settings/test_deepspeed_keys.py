"""The table of DeepSpeed keys agrees with the installed DeepSpeed."""

from __future__ import annotations

import pkgutil

import pytest

from moe_fragment.settings.deepspeed_keys import KEYS, Unsupported


@pytest.mark.parametrize(
    ("section", "model"),
    [
        ("bf16", "runtime.precision_config:DeepSpeedBF16Config"),
        ("fp16", "runtime.precision_config:DeepSpeedFP16Config"),
        ("zero_optimization", "runtime.zero.config:DeepSpeedZeroConfig"),
        ("zero_optimization.offload_optimizer", "runtime.zero.config:DeepSpeedZeroOffloadOptimizerConfig"),
        ("zero_optimization.offload_param", "runtime.zero.config:DeepSpeedZeroOffloadParamConfig"),
        ("tensor_parallel", "runtime.tensor_parallel.config:TPTrainingConfig"),
        ("comms_logger", "comm.config:CommsLoggerConfig"),
        ("tensorboard", "monitor.config:TensorBoardConfig"),
        ("wandb", "monitor.config:WandbConfig"),
        ("comet", "monitor.config:CometConfig"),
    ],
)
def test_section_has_the_keys_of_deepspeed(section: str, model: str) -> None:
    table = KEYS
    for key in section.split("."):
        table = table[key]
    fields = pkgutil.resolve_name(f"deepspeed.{model}").model_fields
    known = {*fields, *(field.alias for field in fields.values() if field.alias)}
    forwarded = {key for key, kind in table.items() if not isinstance(kind, Unsupported)}
    assert forwarded <= known <= table.keys()
