"""DeepSpeed files as people have them: written for the transformers Trainer, which replaces every `auto`."""

from __future__ import annotations

from typing import Any

import pytest

from moe_fragment.schema import ConfigError
from moe_fragment.settings.deepspeed import check_deepspeed_config, decided, is_bf16, pipeline_stages

TRAINER: dict[str, Any] = {
    "fp16": {"enabled": "auto", "loss_scale": 0, "initial_scale_power": 16},
    "bf16": {"enabled": True},
    "optimizer": {"type": "AdamW", "params": {"lr": "auto", "betas": "auto", "weight_decay": "auto"}},
    "scheduler": {"type": "WarmupLR", "params": {"warmup_max_lr": "auto", "warmup_num_steps": "auto"}},
    "zero_optimization": {
        "stage": 3,
        "offload_optimizer": {"device": "none", "pin_memory": True},
        "overlap_comm": True,
        "contiguous_gradients": True,
        "sub_group_size": 1e9,
        "reduce_bucket_size": "auto",
        "stage3_prefetch_bucket_size": "auto",
        "stage3_param_persistence_threshold": "auto",
        "stage3_gather_16bit_weights_on_model_save": True,
    },
    "gradient_accumulation_steps": "auto",
    "gradient_clipping": "auto",
    "steps_per_print": 2000,
    "train_batch_size": "auto",
    "train_micro_batch_size_per_gpu": "auto",
    "wall_clock_breakdown": False,
}
"""All that the Trainer may find in a file."""


def refusal(**changes: Any) -> str:
    with pytest.raises(ConfigError) as caught:
        check_deepspeed_config(decided({**TRAINER, **changes}), "ds.json")
    return str(caught.value).removeprefix("ds.json: ")


def test_what_the_recipe_decides_may_be_auto() -> None:
    found = decided(TRAINER)
    check_deepspeed_config(found, "ds.json")
    assert is_bf16(found)
    assert set(found) == {"fp16", "bf16", "zero_optimization", "steps_per_print", "wall_clock_breakdown"}
    assert "auto" not in str(found)
    assert found["zero_optimization"]["sub_group_size"] == 1e9
    assert TRAINER["fp16"]["enabled"] == "auto", "the file's own text is what the run directory keeps"


@pytest.mark.parametrize("value", ["auto", "false", "no", "true", 0, 1, None])
def test_precision_is_true_or_false(value: Any) -> None:
    assert refusal(bf16={"enabled": value}) == f"bf16.enabled: expected true or false, got {value!r}"
    assert refusal(bfloat16={"enabled": value}, bf16=None).startswith("bf16.enabled: expected true or false")
    if value != "auto":
        assert refusal(fp16={"enabled": value}).startswith("fp16.enabled: expected true or false")


@pytest.mark.parametrize("name", ["pipeline", "bf16", "fp16", "optimizer"])
def test_null_is_as_if_not_given(name: str) -> None:
    plain = {"zero_optimization": {"stage": 1}}
    found = decided({**plain, name: None})
    assert found == plain
    check_deepspeed_config(found, "ds.json")
    assert (is_bf16(found), pipeline_stages(found)) == (False, 1)


def test_former_name_of_bf16() -> None:
    assert is_bf16(decided({"bfloat16": {"enabled": True}, "zero_optimization": {"stage": 1}}))


@pytest.mark.parametrize(
    ("changes", "sentence"),
    [
        ({"gradient_clipping": 1.0}, "gradient_clipping: is decided fleet-wide; set train.clip_norm"),
        (
            {"optimizer": {"type": "AdamW", "params": {"lr": 1e-4, "betas": "auto"}}},
            "optimizer: is decided fleet-wide; set train.optimizer, train.learning_rate",
        ),
        ({"optimizer": {"type": "Lamb", "params": {"lr": "auto"}}}, "optimizer: is decided fleet-wide"),
        ({"scheduler": {"type": "WarmupLR", "params": {"warmup_num_steps": 9}}}, "scheduler: is decided"),
        ({"zero_optimization": {"stage": "auto"}}, "zero_optimization.stage: expected 1, 2 or 3, got 'auto'"),
        ({"zero_optimization": {"stage": True}}, "zero_optimization.stage: expected 1, 2 or 3, got True"),
        (
            {"zero_optimization": {"stage": 3, "offload_param": {"device": "cpu"}}},
            "zero_optimization.offload_param: offloading is not supported",
        ),
        (
            {"zero_optimization": {"stage": 2, "offload_optimizer": {"device": "cpu"}}},
            "zero_optimization.stage: expected 3 with offload_optimizer, got 2",
        ),
        (
            {"zero_optimization": {"stage": 3, "offload_optimizer": {"device": "nvme"}}},
            "zero_optimization.offload_optimizer.device: expected cpu or none, got 'nvme'",
        ),
        (
            {"zero_optimization": {"stage": 3, "offload_optimizer": {"device": "cpu", "ratio": 0.5}}},
            "zero_optimization.offload_optimizer.ratio: is not supported",
        ),
        (
            {"data_types": {"grad_accum_dtype": "auto"}},
            "data_types.grad_accum_dtype: expected a value, got 'auto', which nothing here replaces",
        ),
    ],
)
def test_what_nobody_decides_is_named(changes: dict[str, Any], sentence: str) -> None:
    assert refusal(**changes).startswith(sentence)
