"""What `launch --dry-run`, `plan` and `doctor` say in advance about lost clusters, replicas and masking."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch
import yaml
from transformers import Qwen3MoeConfig, Qwen3MoeForCausalLM
from typer.testing import CliRunner

from moe_fragment.cli import app
from moe_fragment.data.tokenizer import load_tokenizer
from moe_fragment.doctor import diagnose
from moe_fragment.experts.replicas import ReplicaSpec
from moe_fragment.planning.cost_model.frozen_replicas import refresh_steps, snapshot_bytes, stored_bytes
from moe_fragment.settings.experts import MASKING_COST
from moe_fragment.settings.recipe import Recipe
from moe_fragment.settings.replica_formats import ReplicaQuantization
from moe_fragment.train.preflight.dry_run import dry_run_report, recipe_forecast
from moe_fragment.train.preflight.planner_inputs import candidate_of, job_from_recipe
from moe_fragment.train.preflight.requirements import estimate_requirements


@pytest.fixture(scope="module")
def pretrained(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A recipe that fine-tunes a two-layer model with eight experts on two clusters."""
    home = tmp_path_factory.mktemp("pretrained")
    sizes = {"hidden_size": 64, "moe_intermediate_size": 32, "num_hidden_layers": 2, "vocab_size": 320}
    heads = {"num_attention_heads": 2, "num_key_value_heads": 2}
    config = Qwen3MoeConfig(**sizes, **heads, num_experts=8, num_experts_per_tok=2)
    Qwen3MoeForCausalLM(config).save_pretrained(home / "model")
    recipe = yaml.safe_load(Recipe.load("demo", [f"out={home}"]).dump())
    recipe["model"] = {"pretrained": str(home / "model")}
    load_tokenizer("bytes").save_pretrained(home / "model")
    for cluster in recipe["topology"]["clusters"]:
        cluster["measured"] = {"as_of": "2026-12-01", "step_s_per_token": 1e-3}
    (home / "recipe.yaml").write_text(yaml.safe_dump(recipe))
    return home / "recipe.yaml"


@pytest.mark.parametrize(
    ("settings", "response", "warns"),
    [
        ("", "replicas", False),
        ("experts.exchange=replicas", "replicas", False),
        ("experts.on_cluster_loss=wait", "wait", False),
        ("experts.on_cluster_loss=mask", "mask", True),
        ("experts.on_cluster_loss=mask fabric.min_clusters=2", "stop", False),
        ("experts.exchange_every=2", "replicas", True),
        ("experts.exchange=local", "continue", True),
        ("experts.exchange=local placement.policy=replicated", "continue", False),
    ],
)
def test_dry_run_names_the_response_and_warns_about_masking(
    pretrained: Path, settings: str, response: str, warns: bool
) -> None:
    report = json.loads(json.dumps(dry_run_report(pretrained, settings.split())))
    assert [loss["response"] for loss in report["on_cluster_loss"].values()] == [response] * 2
    assert any("beta is lost" in note for note in report["notes"])
    assert any(MASKING_COST in note for note in report["notes"]) == warns


@pytest.mark.parametrize(("fraction", "sources"), [("null", ("backup",)), ("0", ())])
def test_a_new_model_on_separate_sites_needs_backups(fraction: str, sources: tuple[str, ...]) -> None:
    fabric = f"fabric={{backup_bandwidth_fraction: {fraction}}}"
    recipe = Recipe.load("demo", ["topology=three-regions", "data.mixture={}", fabric])
    forecast = recipe_forecast(recipe, job_from_recipe(recipe))
    assert {loss.sources for loss in forecast.losses.values()} == {sources}
    assert bool(recipe.backup_rates("oregon")) == bool(sources) != bool(forecast.warnings)


def test_experts_with_a_second_holder_need_no_replicas() -> None:
    first, second, third = Recipe.load("demo", ["topology=three-local", "data.mixture={}"]).fleet().names
    table = f"placement={{policy: manual, table: {{{first}: [0-3], {second}: [0-3], {third}: [4-7]}}}}"
    recipe = Recipe.load("demo", ["topology=three-local", "data.mixture={}", table])
    losses = recipe_forecast(recipe, job_from_recipe(recipe)).losses
    assert [loss.response for loss in losses.values()] == ["continue", "continue", "replicas"]


@pytest.mark.parametrize("lora", [False, True])
@pytest.mark.parametrize("quantization", ["none", "int8", "int4"])
def test_predicted_sizes_match_real_replicas(
    pretrained: Path, quantization: ReplicaQuantization, lora: bool
) -> None:
    settings = [f"experts.replica_quantization={quantization}", *["model.lora={r: 4}"] * lora]
    recipe = Recipe.load(pretrained, [*settings, "experts.exchange=replicas"])
    base = [("gate_up_proj", (64, 64)), ("down_proj", (64, 32))]
    factors = [("lora", (4, width)) for width in (64, 64, 64, 32) * lora]
    specs = [
        ReplicaSpec.of(name, torch.Size(shape), torch.float32, quantization) for name, shape in base + factors
    ]
    job = job_from_recipe(recipe)
    assert stored_bytes(job) == sum(spec.stored_bytes for spec in specs)
    assert snapshot_bytes(job) == 2 * sum(
        spec.encode(torch.ones(spec.shape)).nbytes for spec in specs[2 * lora :]
    )
    with_replicas, without = (
        estimate_requirements(each, ["alpha"])["alpha"]
        for each in (recipe, Recipe.load(pretrained, settings))
    )
    assert with_replicas["states"] - without["states"] == 2 * 4 * stored_bytes(job)
    assert with_replicas["checkpoint"] == without["checkpoint"]


@pytest.mark.parametrize(
    "setting", ["sync.strategy=allreduce", "sync.strategy=diloco", "experts.replica_refresh_every=7"]
)
def test_predicted_refresh_interval_is_the_recipes(setting: str) -> None:
    recipe = Recipe.load("demo", ["experts.exchange=replicas", setting])
    job = job_from_recipe(recipe)
    assert refresh_steps(job, candidate_of(recipe, job)) == recipe.replica_refresh_steps


def test_plan_warns_about_the_recipe_and_writes_one_that_does_not_mask(
    pretrained: Path, tmp_path: Path
) -> None:
    options = ["--together", "--strategy", "diloco", "--exchange", "replicas", "--json"]
    written = tmp_path / "planned.yaml"
    result = CliRunner().invoke(
        app, ["plan", str(pretrained), "experts.exchange=local", *options, "--write", str(written)]
    )
    assert result.exit_code == 0, result.exception
    plan = json.loads(result.stdout)
    assert plan["advice"][-1].startswith("Warning: with the recipe as written, experts.exchange: local masks")
    report = json.loads(json.dumps(dry_run_report(written)))
    assert report["on_cluster_loss"] == plan["best"]["on_cluster_loss"]
    assert report["clusters"][0]["replica_bytes"] == plan["best"]["replica_bytes"]["alpha"] > 0


@pytest.mark.slow
@pytest.mark.usefixtures("warm_starts")
def test_doctor_warns_about_masking_a_pretrained_model(pretrained: Path) -> None:
    diagnosis = diagnose(pretrained, ["experts.on_cluster_loss=mask"])
    (finding,) = (finding for finding in diagnosis.findings if finding.check == "expert availability")
    assert (finding.severity, diagnosis.can_run) == ("warning", True)
    assert MASKING_COST in finding.message
    assert "with its experts masked" in diagnosis.notes[-1]


@pytest.mark.slow
@pytest.mark.usefixtures("warm_starts")
def test_doctor_describes_a_script_from_its_settings(tmp_path: Path) -> None:
    (tmp_path / "train.py").touch()
    config = {"name": "run", "out": str(tmp_path), "topology": "two-local", "script": "train.py"}
    (tmp_path / "fleet.yaml").write_text(yaml.safe_dump(config))
    assert "frozen replicas of its checkpoint" in diagnose(tmp_path / "fleet.yaml").notes[-1]
    assert MASKING_COST in diagnose(tmp_path / "fleet.yaml", ["experts.exchange=local"]).notes[-1]
