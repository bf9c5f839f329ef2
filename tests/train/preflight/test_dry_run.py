"""The estimates and notes of `launch --dry-run`."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml

from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe
from moe_fragment.topology.address import GATEWAY_PORT
from moe_fragment.train.preflight.dry_run import dry_run_report
from moe_fragment.train.preflight.planner_inputs import job_from_recipe
from moe_fragment.train.preflight.requirements import estimate_requirements
from tests.train.runs import recipe_for


def write_recipe(home: Path, accelerator: str = "cpu") -> Path:
    recipe = {**recipe_for(home, name="dry", sizes=(2, 1), steps=3), "placement": {"policy": "even"}}
    recipe["model"]["config"]["router_bias"] = False
    recipe["topology"]["clusters"][0]["accelerator"] = accelerator
    path = home / "recipe.yaml"
    path.write_text(yaml.safe_dump(recipe))
    return path


def test_ranks_experts_and_traffic(tmp_path: Path) -> None:
    report = dry_run_report(
        write_recipe(tmp_path), ["train.global_batch_size=6", "train.shares={ada: 1, bob: 2}"]
    )
    ada, bob = report["clusters"]
    assert (ada["ranks"], ada["sequences"], bob["ranks"], bob["sequences"]) == (2, 2, 1, 4)
    experts = ada["experts"] + bob["experts"]
    assert ada["memory_bytes"] > 0
    there, back = report["links"]
    assert (there["from"], there["to"]) == ("ada", "bob")
    assert there["bytes_per_step"] > 0 < back["bytes_per_step"]
    assert report["step_s"] is None
    speed, without_ada, without_bob = report["notes"]
    assert speed == "no time is predicted: the speed of ada and bob is unknown; run `moe-fragment profile`"
    assert without_ada.startswith(
        "if ada is lost, bob serves its experts from frozen replicas of its checkpoint"
    )
    assert without_bob.startswith("if bob is lost, ada serves")
    assert not (tmp_path / "dry").exists()

    rounded = dry_run_report(
        write_recipe(tmp_path),
        ["train.global_batch_size=6", "train.shares={ada: 1, bob: 2}", "experts.dispatch_quantization=int8"],
    )
    assert rounded["links"][0]["bytes_per_step"] < there["bytes_per_step"]

    apart = ["experts.exchange=local", "placement.policy=replicated", "sync.strategy=diloco", "sync.every=50"]
    rare = dry_run_report(write_recipe(tmp_path), [*apart, "sync.codec=int8"])
    assert [cluster["experts"] for cluster in rare["clusters"]] == [experts] * 2
    assert rare["links"][0]["bytes_per_step"] < there["bytes_per_step"] / 50


def test_ports_are_listed_only_if_sites_connect_directly(tmp_path: Path) -> None:
    recipe = write_recipe(tmp_path)
    assert dry_run_report(recipe, [])["firewall"] == []
    clusters = [
        {"name": name, "hosts": [{"host": host, "slots": 1}]}
        for name, host in (("ada", "127.0.0.2"), ("bob", "127.0.0.3"))
    ]
    remote = [f"topology.clusters={clusters}"]
    direct = [*remote, "topology.coordinator=127.0.0.9:7000"]
    assert dry_run_report(recipe, direct)["firewall"] == [
        "TCP 7000 to 127.0.0.9 (the coordinator)",
        f"TCP {GATEWAY_PORT} to 127.0.0.2 (cluster ada)",
        f"TCP {GATEWAY_PORT} to 127.0.0.3 (cluster bob)",
    ]
    bucket = [f"fabric.object_store={tmp_path}", "experts.exchange=replicas", "sync.strategy=local_sgd"]
    assert dry_run_report(recipe, [*remote, *bucket])["firewall"] == []


def write_pipeline_recipe(home: Path) -> Path:
    """A pipeline of two stages, and one rank under ZeRO-3."""
    inside = {"ada": "pipeline2-zero1-fp32", "bob": "zero3-fp32"}
    recipe = recipe_for(home, config={"num_hidden_layers": 6}, sections={"deepspeed": {"clusters": inside}})
    del recipe["placement"]
    path = home / "recipe.yaml"
    path.write_text(yaml.safe_dump({**recipe, "cross_cluster_pipeline": {}}))
    return path


def test_heterogeneous_cross_cluster_pipeline(tmp_path: Path) -> None:
    report = dry_run_report(write_pipeline_recipe(tmp_path), ["train.gradient_accumulation_steps=5"])
    assert [(each["layers"], each["sequences"]) for each in report["clusters"]] == [(4, 5), (2, 5)]
    assert (
        "layers per cluster: ada 4, bob 2 (estimated; the run partitions by measured speed)"
        in report["notes"]
    )
    given = dry_run_report(
        write_pipeline_recipe(tmp_path),
        ["train.gradient_accumulation_steps=5", "cross_cluster_pipeline.layers={ada: 2, bob: 4}"],
    )
    assert "layers per cluster: ada 2, bob 4" in given["notes"]
    assert given["clusters"][0]["memory_bytes"] < report["clusters"][0]["memory_bytes"]
    assert given["clusters"][1]["memory_bytes"] > report["clusters"][1]["memory_bytes"]


def test_pipeline_checkpoints_hold_the_model_once(tmp_path: Path) -> None:
    recipe = Recipe.load(write_pipeline_recipe(tmp_path), ["cross_cluster_pipeline.layers={ada: 2, bob: 4}"])
    ada, bob = estimate_requirements(recipe, ["ada", "bob"]).values()
    assert ada["checkpoint"] + bob["checkpoint"] == 12 * count(job_from_recipe(recipe).model).total
    assert ada["checkpoint"] < bob["checkpoint"]


def test_memory_follows_each_clusters_engine(tmp_path: Path) -> None:
    path = write_recipe(tmp_path, "h100")
    offloading = "{zero_optimization: {stage: 3, offload_optimizer: {device: cpu}}}"

    def needed(*changes: str) -> dict[str, dict[str, float]]:
        return estimate_requirements(
            Recipe.load(path, ["experts.expert_parallel=false", *changes]), ["ada", "bob"]
        )

    plain, both = needed(), needed(f"deepspeed.config={offloading}")
    assert both["ada"]["states"] < plain["ada"]["states"]
    assert both["ada"]["host"] > plain["ada"]["host"]
    assert both["bob"] != plain["bob"]
    assert needed(f"deepspeed.clusters.ada={offloading}") == {"ada": both["ada"], "bob": plain["bob"]}
    second = [f"deepspeed.clusters.bob={offloading}"]
    assert needed(*second) == {"ada": plain["ada"], "bob": both["bob"]}
    report = dry_run_report(write_recipe(tmp_path), ["experts.expert_parallel=false", *second])
    assert report["clusters"][1]["memory_bytes"] == both["bob"]["accelerator"]


@pytest.mark.parametrize("tied", [False, True])
def test_overlapped_reduce_needs_bucket_memory(tied: bool) -> None:
    def recipe(early: bool) -> Recipe:
        overrides = [f"sync.overlap_grad_reduce={early}", f"model.config.tie_word_embeddings={tied}"]
        # With offloading, the buckets have accumulators of their own.
        return Recipe.load("many-experts", [*overrides, "deepspeed=zero2-offload-fp32"])

    more = (
        estimate_requirements(recipe(True), ["alpha"])["alpha"]["states"]
        - estimate_requirements(recipe(False), ["alpha"])["alpha"]["states"]
    )
    model = job_from_recipe(recipe(True)).model
    attention, router, norms = 2 * 64 * (64 + 32), 64 * 64, 2 * 64 + 2 * 16
    assert more == 4 * (attention + router + norms + (not tied) * model.vocab_size * 64)


def test_automatic_overlap_is_reported(tmp_path: Path) -> None:
    report = dry_run_report(write_recipe(tmp_path), ["train.overlap=auto", "experts.delay_wgrad=1"])
    assert any("experts.delay_wgrad=1, sync.overlap_grad_reduce=true" in note for note in report["notes"])


def test_missing_gpus_are_reported(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="2 ranks need a GPU each, this machine has 0"):
        dry_run_report(write_recipe(tmp_path, "h100"))


def test_memory_follows_the_sync_and_checkpoint_settings(tmp_path: Path) -> None:
    path = write_recipe(tmp_path)
    trunk = count(job_from_recipe(Recipe.load(path)).model).trunk

    def host(*settings: str) -> float:
        base = ["sync={strategy: diloco, codec: int8}", "train.checkpoint_every=0"]
        return estimate_requirements(Recipe.load(path, [*base, *settings]), ["bob"])["bob"]["host"]

    plain = host()
    assert host("sync.error_feedback=0.9") - plain == pytest.approx(8 * trunk)
    assert plain - host("sync.outer.momentum=0") == pytest.approx(4 * trunk)
    assert host("sync.strategy=streaming_diloco") < plain < host("train.checkpoint_every=1")


@pytest.mark.parametrize(
    ("accelerator", "setting", "message"),
    [
        ("cpu", "experts.kernel=triton", r"triton on cpu \(cluster ada\): it needs a GPU"),
        ("h100", "experts.kernel=triton", r"triton on cpu \(cluster bob\)"),
        ("A100-SXM-80", "experts.kernel=sonicmoe", "Hopper generation"),
        ("h100", "experts.kernel=sonicmoe", "16-bit weights"),
        ("cpu", "sync={strategy: streaming_diloco, fragments: 50}", "sync.fragments: expected at most"),
        ("cpu", "sync={strategy: decoupled, fragments: 50}", "sync.fragments: expected at most"),
        ("cpu", "sync={strategy: streaming_diloco, every: 4, overlap: 2}", "expected an overlap below"),
    ],
)
def test_settings_that_would_fail_after_startup(
    tmp_path: Path, accelerator: str, setting: str, message: str
) -> None:
    with pytest.raises(ConfigError, match=message):
        dry_run_report(write_recipe(tmp_path, accelerator), [setting, "experts.exchange=local"])
