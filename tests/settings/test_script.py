"""Configurations for a user's training script."""

from __future__ import annotations

from pathlib import Path

import pytest

from moe_fragment.schema import ConfigError
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.recipe import Recipe, load_config


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "fleet.yaml"
    path.write_text("name: run\ntopology: two-local\nscript: train.py\n")
    return path


def test_script_selects_the_class(file: Path) -> None:
    assert type(load_config(file)) is FleetConfig
    assert load_config("demo") == Recipe.load("demo")
    with pytest.raises(ConfigError, match="script: this operation needs a recipe"):
        Recipe.load(file)
    with pytest.raises(ConfigError, match="script_args: has no effect without script"):
        load_config("demo", ["script_args=[x]"])


def test_script_path_is_site_specific(file: Path) -> None:
    config, other = load_config(file), load_config(file, ["script=other.py", "script_args=[--fast]"])
    assert config.script == str(file.with_name("train.py"))
    assert other.script == str(Path.cwd() / "other.py")
    assert config.facts() == other.facts()


def test_dump_omits_what_the_script_provided(file: Path) -> None:
    config = load_config(file, ["train.checkpoint_every=5", "sync.strategy=diloco", "experts.exchange=local"])
    filled = config.model_copy(update={"train": config.train.model_copy(update={"steps": 9, "batch": 6})})
    assert filled.batches(config.fleet()) == (3, 3)
    assert filled.facts()["recipe train.steps"] == 9
    file.write_text(filled.dump())
    assert load_config(file) == config


@pytest.mark.parametrize(
    "override",
    [
        "model={}",
        "data={}",
        "deepspeed=zero1-fp32",
        "train.steps=3",
        "train.global_batch_size=3",
        "train.learning_rate=3e-4",
        "train.max_grad_norm=0",
        "train.replay={run: x, step: 1}",
        "train.overlap=auto",
        "cross_cluster_pipeline={}",
        "experts.expert_parallel=true",
        "experts.interleave=2",
        "experts.delay_wgrad=1",
        "experts.overlap_forward_backward=true",
        "sync.overlap_grad_reduce=true",
    ],
)
def test_trainer_fields_are_rejected(file: Path, override: str) -> None:
    with pytest.raises(ConfigError, match=f"fleet.yaml: {override.partition('=')[0]}: .* with a script"):
        load_config(file, [override])


def test_fleet_settings_are_validated(file: Path) -> None:
    with pytest.raises(ConfigError, match=r"train\.checkpoint_every: expected at least 0"):
        load_config(file, ["train.checkpoint_every=-1"])
    with pytest.raises(ConfigError, match=r"set experts\.exchange: replicas"):
        load_config(file, ["sync.strategy=decoupled"])
