"""What a dry run says of a recipe is what a run of it does."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml

from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.preflight.dry_run import rehearse
from moe_fragment.train.preflight.planner_inputs import job_of
from moe_fragment.train.preflight.requirements import needs
from tests.train.runs import recipe_for


def written(home: Path, accelerator: str = "cpu") -> Path:
    recipe = {**recipe_for(home, name="dry", sizes=(2, 1), steps=3), "placement": {"policy": "even"}}
    recipe["model"]["config"]["router_bias"] = False
    recipe["topology"]["clusters"][0]["accelerator"] = accelerator
    path = home / "recipe.yaml"
    path.write_text(yaml.safe_dump(recipe))
    return path


def test_ranks_experts_and_traffic(tmp_path: Path) -> None:
    found = rehearse(written(tmp_path), ["train.batch=6", "train.shares={ada: 1, bob: 2}"])
    ada, bob = found["clusters"]
    assert (ada["ranks"], ada["sequences"], bob["ranks"], bob["sequences"]) == (2, 2, 1, 4)
    experts = ada["experts"] + bob["experts"]
    assert ada["memory_bytes"] > 0
    there, back = found["links"]
    assert (there["from"], there["to"]) == ("ada", "bob")
    assert there["bytes_per_step"] > 0 < back["bytes_per_step"]
    assert found["step_s"] is None
    assert found["notes"] == [
        "no time is predicted, as nobody has measured the speed of ada and bob (`measured` in the topology)"
    ]
    assert not (tmp_path / "dry").exists()

    rounded = rehearse(
        written(tmp_path), ["train.batch=6", "train.shares={ada: 1, bob: 2}", "experts.rows=half"]
    )
    assert rounded["links"][0]["bytes_per_step"] < there["bytes_per_step"]

    apart = ["experts.exchange=local", "placement.policy=replicated", "sync.strategy=diloco", "sync.every=50"]
    rare = rehearse(written(tmp_path), [*apart, "sync.codec=int8"])
    assert [cluster["experts"] for cluster in rare["clusters"]] == [experts] * 2
    assert rare["links"][0]["bytes_per_step"] < there["bytes_per_step"] / 50


def chained(home: Path) -> Path:
    """A pipeline of two stages, and one rank under ZeRO-3."""
    inside = {"ada": "pipeline2-zero1-fp32", "bob": "zero3-fp32"}
    recipe = recipe_for(home, config={"num_hidden_layers": 6}, sections={"deepspeed": {"clusters": inside}})
    del recipe["placement"]
    path = home / "recipe.yaml"
    path.write_text(yaml.safe_dump({**recipe, "chain": {}}))
    return path


def test_a_chain_of_clusters_that_differ(tmp_path: Path) -> None:
    found = rehearse(chained(tmp_path), ["train.accumulation=5"])
    assert [(each["layers"], each["sequences"]) for each in found["clusters"]] == [(4, 5), (2, 5)]
    assert "layers of the chain: ada 4, bob 2, as estimated; the run measures its clusters" in found["notes"]
    given = rehearse(chained(tmp_path), ["train.accumulation=5", "chain.layers={ada: 2, bob: 4}"])
    assert "layers of the chain: ada 2, bob 4" in given["notes"]
    assert given["clusters"][0]["memory_bytes"] < found["clusters"][0]["memory_bytes"]
    assert given["clusters"][1]["memory_bytes"] > found["clusters"][1]["memory_bytes"]


def test_the_checkpoints_of_a_chain_hold_the_model_once(tmp_path: Path) -> None:
    recipe = Recipe.load(chained(tmp_path), ["chain.layers={ada: 2, bob: 4}"])
    ada, bob = needs(recipe, ["ada", "bob"]).values()
    assert ada["checkpoint"] + bob["checkpoint"] == 12 * count(job_of(recipe).model).total
    assert ada["checkpoint"] < bob["checkpoint"]


def test_each_cluster_needs_what_its_own_engine_does(tmp_path: Path) -> None:
    path = written(tmp_path, "h100")
    offloading = "{zero_optimization: {stage: 3, offload_optimizer: {device: cpu}}}"

    def needed(*changes: str) -> dict[str, dict[str, float]]:
        return needs(Recipe.load(path, ["experts.local_parallel=false", *changes]), ["ada", "bob"])

    plain, both = needed(), needed(f"deepspeed.config={offloading}")
    assert both["ada"]["accelerator"] < plain["ada"]["accelerator"]
    assert both["ada"]["host"] > plain["ada"]["host"]
    assert both["bob"] != plain["bob"]
    assert needed(f"deepspeed.clusters.ada={offloading}") == {"ada": both["ada"], "bob": plain["bob"]}
    second = [f"deepspeed.clusters.bob={offloading}"]
    assert needed(*second) == {"ada": plain["ada"], "bob": both["bob"]}
    found = rehearse(written(tmp_path), ["experts.local_parallel=false", *second])
    assert found["clusters"][1]["memory_bytes"] == both["bob"]["accelerator"]


@pytest.mark.parametrize("tied", [False, True])
def test_an_early_sum_needs_room_for_the_parts_that_leave(tied: bool) -> None:
    def recipe(early: bool) -> Recipe:
        return Recipe.load(
            "many-experts", [f"sync.early={early}", f"model.config.tie_word_embeddings={tied}"]
        )

    more = (
        needs(recipe(True), ["alpha"])["alpha"]["states"] - needs(recipe(False), ["alpha"])["alpha"]["states"]
    )
    model = job_of(recipe(True)).model
    attention, router, norms = 2 * 64 * (64 + 32), 64 * 64, 3 * 64 + 2 * 16
    assert more == 4 * (attention + router + norms + (not tied) * model.vocab_size * 64)


def test_what_cannot_be_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="2 ranks need a GPU each, this machine has 0"):
        rehearse(written(tmp_path, "h100"))
