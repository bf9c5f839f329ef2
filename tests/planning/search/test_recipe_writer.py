"""Tests that a written recipe keeps the settings that the planner does not choose."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from moe_fragment.planning import Job, plan
from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.search.recipe_writer import write_recipe
from moe_fragment.planning.search.result import make_row
from moe_fragment.planning.simulator import predict
from moe_fragment.settings.recipe import Recipe, split_batch
from moe_fragment.topology import Topology
from moe_fragment.train.preflight.planner_inputs import job_from_recipe
from tests.planning.search.fleets import fleet, site


@pytest.mark.parametrize(("exchange", "rows"), [("tokens", "int8"), ("local", "none")])
def test_quantization_is_kept_with_token_dispatch(tmp_path: Path, exchange: Any, rows: str) -> None:
    recipe = Recipe.load("demo", ["experts.dispatch_quantization=int8"])
    topology = recipe.fleet()
    job = job_from_recipe(recipe)
    sites = fleet(*(site(name, ranks=1) for name in topology.names))
    held = [job.model.num_experts // len(topology.names)] * len(topology.names)
    config = Candidate(
        strategy="allreduce", batches=recipe.batches(topology), pinned=tuple(held), exchange=exchange
    )
    row = make_row(job, sites, config, predict(job, sites, config))
    written = write_recipe(row, topology, tmp_path / "planned.yaml", recipe)
    experts = Recipe.load(written).experts
    assert (experts.exchange, experts.dispatch_quantization) == (exchange, rows)


@pytest.mark.parametrize("exchange", ["tokens", "local"])
@pytest.mark.parametrize(
    "setting",
    [
        "traffic_budget_fraction=0.5",
        "traffic_budget=2MB",
        "locality_bias=1",
        "overlap_forward_backward=true",
        "delay_wgrad=2",
    ],
)
def test_dispatch_options_are_kept_with_token_dispatch(tmp_path: Path, exchange: Any, setting: str) -> None:
    recipe = Recipe.load("many-experts", [f"experts.{setting}"])
    sites = fleet(*(site(name, ranks=1) for name in recipe.fleet().names))
    row = plan(
        job_from_recipe(recipe), sites, strategies=["allreduce"], exchange=[exchange], together=True
    ).best
    written = Recipe.load(write_recipe(row, recipe.fleet(), tmp_path / "planned.yaml", recipe))
    like = recipe if exchange == "tokens" else Recipe.load("many-experts")
    field = setting.partition("=")[0]
    assert getattr(written.experts, field) == getattr(like.experts, field)


@pytest.mark.parametrize("exchange", ["tokens", "local"])
def test_expert_kernel_is_kept(tmp_path: Path, exchange: Any) -> None:
    recipe = Recipe.load("many-experts", ["experts.kernel=triton"])
    sites = fleet(*(site(name, ranks=1) for name in recipe.fleet().names))
    row = plan(
        job_from_recipe(recipe), sites, strategies=["allreduce"], exchange=[exchange], together=True
    ).best
    written = Recipe.load(write_recipe(row, recipe.fleet(), tmp_path / "planned.yaml", recipe))
    assert written.experts.kernel == "triton"


@pytest.mark.parametrize(("strategy", "kept"), [("allreduce", True), ("butterfly", True), ("diloco", False)])
def test_overlapped_reduce_is_kept_if_supported(tmp_path: Path, strategy: str, kept: bool) -> None:
    recipe = Recipe.load("many-experts", ["sync.overlap_grad_reduce=true"])
    sites = fleet(*(site(name, ranks=1) for name in recipe.fleet().names))
    row = plan(job_from_recipe(recipe), sites, strategies=[strategy], together=True).best
    assert (
        Recipe.load(
            write_recipe(row, recipe.fleet(), tmp_path / "planned.yaml", recipe)
        ).sync.overlap_grad_reduce
        == kept
    )


def test_tensor_parallelism_is_dropped_because_plans_assume_none(tmp_path: Path) -> None:
    recipe = Recipe.load("tensor-parallel")
    job = job_from_recipe(recipe)
    sites = fleet(site("alpha", ranks=2), site("beta", ranks=2))
    config = Candidate(strategy="allreduce", batches=(8, 8), pinned=(8, 8))
    row = make_row(job, sites, config, predict(job, sites, config))
    written = Recipe.load(write_recipe(row, recipe.fleet(), tmp_path / "planned.yaml", recipe))
    assert written.tensor_parallel_size("alpha") == 1


@pytest.mark.parametrize(("delay_wgrad", "kept"), [(2, 2), (48, 0)])
def test_delayed_wgrad_is_kept_only_if_it_fits(delay_wgrad: int, kept: int) -> None:
    job = Job(model="Qwen3-30B-A3B", sequence_length=4096, batch=128, delay_wgrad=delay_wgrad)
    sites = fleet(site("a", ranks=16), site("b", ranks=16))
    rows = plan(job, sites, strategies=["allreduce"], exchange=["tokens"], together=True, recompute=True).rows
    eligible = [row.candidate for row in rows if row.candidate.zero < 3 and row.candidate.stages == 1]
    # Without expert parallelism, each rank would need 58 GB for the fp32 gradients of its cluster's experts.
    assert {(one.expert_parallel, one.delay_wgrad) for one in eligible} == {(True, kept), (False, 0)}


@pytest.mark.parametrize("clusters", [1, 3])
def test_a_recipe_that_requires_all_clusters_still_does(tmp_path: Path, clusters: int) -> None:
    recipe = Recipe.load("demo", ["fabric.min_clusters=2"])
    topology = Topology.load("three-local")
    job = job_from_recipe(recipe)
    sites = fleet(*(site(name, ranks=1) for name in topology.names[:clusters]))
    batches = split_batch(job.batch, [1] * clusters)
    config = Candidate(
        strategy="allreduce", batches=batches, pinned=(0,) * clusters, replicated=8, exchange="local"
    )
    row = make_row(job, sites, config, predict(job, sites, config))
    written = write_recipe(row, topology, tmp_path / "planned.yaml", recipe)
    assert Recipe.load(written).fabric.min_clusters == clusters


@pytest.mark.parametrize("exchange", ["tokens", "replicas", "local"])
@pytest.mark.parametrize(
    ("mode", "field", "value", "kept_by"),
    [
        ("tokens", "on_cluster_loss", "wait", {"tokens"}),
        ("tokens", "replica_quantization", "int4", {"tokens", "replicas"}),
        ("replicas", "replica_refresh_every", 7, {"replicas"}),
    ],
)
def test_replica_options_are_kept_where_they_apply(
    tmp_path: Path, *, exchange: Any, mode: str, field: str, value: object, kept_by: set[str]
) -> None:
    recipe = Recipe.load("demo", [f"experts.exchange={mode}", f"experts.{field}={value}"])
    topology = recipe.fleet()
    job = job_from_recipe(recipe)
    sites = fleet(*(site(name, ranks=1) for name in topology.names))
    config = Candidate(
        strategy="allreduce", batches=recipe.batches(topology), pinned=(4, 4), exchange=exchange
    )
    row = make_row(job, sites, config, predict(job, sites, config))
    experts = Recipe.load(write_recipe(row, topology, tmp_path / "planned.yaml", recipe)).experts
    assert experts.exchange == exchange
    assert (getattr(experts, field) == value) == (exchange in kept_by)


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        (["train.checkpoint_every=0"], (None, 15)),
        (["train.checkpoint_every=7"], (7, None)),
        (["train.checkpoint_every=0", "train.checkpoint_interval=3 min"], (None, 180)),
        (["train.checkpoint_every=7", "train.checkpoint_interval=3 min"], (7, 180)),
    ],
)
def test_plan_and_recipe_save_equally_often(tmp_path: Path, overrides: list[str], expected: object) -> None:
    recipe = Recipe.load("demo", ["train.steps=20", *overrides])
    topology = recipe.fleet()
    job = job_from_recipe(recipe)
    sites = fleet(*(site(name, ranks=1) for name in topology.names))
    config = Candidate(strategy="allreduce", batches=recipe.batches(topology), pinned=(4, 4))
    row = make_row(job, sites, config, predict(job, sites, config))
    written = Recipe.load(write_recipe(row, topology, tmp_path / "planned.yaml", recipe))
    assert (job.checkpoint_every, row.checkpoint_interval_s) == expected
    assert (written.train.checkpoint_every, written.train.checkpoint_interval_s) == expected
    assert written.fabric == recipe.fabric
