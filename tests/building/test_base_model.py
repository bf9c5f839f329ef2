"""Config overrides, and the checks that tie a run to its base model."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from huggingface_hub import metadata_load
from peft import PeftConfig

from moe_fragment.building.base_model import open_base
from moe_fragment.export import export
from moe_fragment.models.pretrained.loading import Pretrained
from moe_fragment.run_directory import checkpoint_path, read_manifest, write_manifest
from moe_fragment.schema import ConfigError
from moe_fragment.train.model_builder import check_model
from tests.train.published import (
    edit_config,
    edit_tensors,
    finetune,
    finetune_recipe,
    load_plain,
    offline_hub,
    publish,
    tensors_of,
)
from tests.train.runs import load

LORA = {"r": 4, "target_modules": ["q_proj", "v_proj"]}
EXPERT = "model.layers.1.mlp.experts.5.up_proj.weight"
LINEAR = {"rope_type": "linear", "factor": 2.0}


@pytest.fixture
def base(tmp_path: Path) -> Path:
    return publish(tmp_path / "base", rope_theta=1e6)


def check(home: Path, base: Path | str, **model: Any) -> None:
    recipe = load(finetune_recipe(home, base, **model))
    check_model(recipe, recipe.fleet())


def change_one_expert(base: Path) -> None:
    edit_tensors(base, {EXPERT: torch.ones(24, 32)})


@pytest.mark.parametrize("version", [4, 5])
def test_rope_overrides_apply_to_both_config_formats(base: Path, version: int) -> None:
    if version == 4:
        edit_config(base, "rope_parameters", rope_theta=1e6, rope_scaling=None)
    for overrides, expected in [
        ({"rope_theta": 5e6}, {"rope_type": "default", "rope_theta": 5e6}),
        ({"rope_scaling": LINEAR}, LINEAR | {"rope_theta": 1e6}),
        ({"rope_parameters": LINEAR | {"rope_theta": 7.0}}, LINEAR | {"rope_theta": 7.0}),
    ]:
        pretrained = Pretrained(str(base), overrides)
        assert pretrained.config.rope_parameters == expected
        assert pretrained.config_json["rope_theta"] == expected["rope_theta"]


def test_cutting_shortens_per_layer_lists(tmp_path: Path) -> None:
    base = publish(tmp_path, "gpt_oss", eos_token_id=[1, 2])
    config = Pretrained(str(base), {"num_hidden_layers": 1}).config
    assert (config.layer_types, config.eos_token_id) == (["sliding_attention"], [1, 2])


@pytest.mark.parametrize(
    ("model", "message"),
    [
        (
            {"config": {"num_experts": 4}},
            r"overriding num_experts changes .* from \[8, 48, 32\] to \[4, 48, 32\]",
        ),
        ({"config": {"attention_bias": True}}, r"q_proj.bias from absent to \[32\]"),
        ({"config": {"num_hidden_layers": 3}}, r"from 1 to 2 \(the pretrained model's layer count\), got 3"),
        ({"config": {"tie_word_embeddings": True}}, "tie_word_embeddings: cannot be changed"),
        ({"config": {"rope_teta": 1.0}}, "rope_teta: unknown field of qwen3_moe"),
        ({"config": {"router_aux_loss_coef": "high"}}, "model.config: .*router_aux_loss_coef"),
        ({"lora": {"target_modules": ["q_proj", "query"]}}, "'query' matches nothing"),
        ({"freeze": ["nothing"]}, "'nothing' matches no parameter"),
    ],
)
def test_bad_settings_are_refused_early(
    base: Path, tmp_path: Path, model: dict[str, Any], message: str
) -> None:
    with pytest.raises(ConfigError, match=message):
        check(tmp_path, base, **model)


def test_incomplete_weights_are_refused_early(base: Path, tmp_path: Path) -> None:
    edit_tensors(base, {"lm_head.weight": None})
    with pytest.raises(ConfigError, match="lacks lm_head.weight"):
        check(tmp_path, base)


def test_resume_requires_the_same_base_and_settings(base: Path, tmp_path: Path) -> None:
    finetune(tmp_path, base, lora=LORA)
    load_plain(base).save_pretrained(tmp_path / "resharded", max_shard_size="50kB")
    check(tmp_path, tmp_path / "resharded", lora=LORA | {"target_modules": ["v_proj", "q_proj"]})
    with pytest.raises(ConfigError, match="model.lora.lora_alpha 32.0, but the recipe has 8.0"):
        check(tmp_path, base, lora=LORA | {"lora_alpha": 8})
    with pytest.raises(ConfigError, match="model.lora on, but the recipe has off"):
        check(tmp_path, base)
    change_one_expert(base)
    with pytest.raises(ConfigError, match="has different weights"):
        check(tmp_path, base, lora=LORA)


def test_export_requires_the_same_base(base: Path, tmp_path: Path) -> None:
    def refuse(message: str, **options: Any) -> None:
        with pytest.raises(ConfigError, match=f"{message}.* with --base"):
            export(tmp_path / "run", tmp_path / "refused", **options)
        assert not (tmp_path / "refused").exists()

    finetune(tmp_path, base, lora=LORA)
    moved = base.rename(tmp_path / "moved")
    refuse("no such directory")
    export(tmp_path / "run", tmp_path / "out", adapter=True, base=moved)
    assert PeftConfig.from_pretrained(tmp_path / "out").base_model_name_or_path == str(moved)
    change_one_expert(moved)
    refuse("has different weights", base=moved)
    edit_config(moved, rms_norm_eps=0.1)
    refuse("has rms_norm_eps=0.1 in its config, but training used 1e-06", base=moved)


def test_checkpoint_without_a_base_record(base: Path, tmp_path: Path) -> None:
    finetune(tmp_path, base)
    path = checkpoint_path(tmp_path / "run" / "ada", 1)
    write_manifest(path, {key: value for key, value in read_manifest(path)[0].items() if key != "base"})
    check(tmp_path, base)
    with pytest.raises(ConfigError, match=r"model.freeze \[\], but the recipe has \['experts'\]"):
        check(tmp_path, base, freeze=["experts"])
    assert "--base" in export(tmp_path / "run", tmp_path / "alone").left_out[0]
    assert export(tmp_path / "run", tmp_path / "out", base=base).left_out == []


def test_hub_model_is_pinned(base: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    push = offline_hub(tmp_path, base, monkeypatch)
    push("a" * 40)
    finetune(tmp_path, "lab/tiny", lora=LORA)
    change_one_expert(push("b" * 40))
    assert Pretrained("lab/tiny").source.revision == "b" * 40
    resumed = load(finetune_recipe(tmp_path, "lab/tiny"))
    assert open_base(resumed, resumed.model).source.revision == "a" * 40
    check(tmp_path, "lab/tiny", lora=LORA)
    (omission,) = export(tmp_path / "run", tmp_path / "out").left_out
    assert "not in the hub cache" in omission
    assert torch.equal(tensors_of(tmp_path / "out")[EXPERT], tensors_of(base)[EXPERT])
    assert metadata_load(tmp_path / "out" / "README.md")["base_model"] == "lab/tiny"
    export(tmp_path / "run", tmp_path / "adapter", adapter=True)
    assert PeftConfig.from_pretrained(tmp_path / "adapter").revision == "a" * 40
