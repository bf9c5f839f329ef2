"""Tests cross-cluster pipeline plans: partitioning, warm-up, and formulas against the simulator."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from moe_fragment.planning import Job, plan, predict
from moe_fragment.planning.candidate import Candidate, Engine
from moe_fragment.planning.cost_model.compute import layer_times
from moe_fragment.planning.cost_model.layout import stages
from moe_fragment.planning.cost_model.memory import USABLE_SHARE
from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.pipeline_partition import step_s, warmup_counts
from moe_fragment.planning.search.recipe_writer import write_recipe
from moe_fragment.planning.search.render import row_json
from moe_fragment.planning.search.result import PlanRow
from moe_fragment.planning.search.screen import Screen
from moe_fragment.planning.simulator.links import FRAME_BYTES
from moe_fragment.schema import FieldError
from moe_fragment.settings.activation_checkpointing import LEVELS, Level
from moe_fragment.settings.recipe import Recipe
from moe_fragment.topology import Topology
from tests.planning.search.fleets import fleet, job, site

DEEP = {**job().model.model_dump(), "num_layers": 24, "vocab_size": 1000}
JOB = job(model=DEEP)


def pipeline(*layers: int, **changes: Any) -> Candidate:
    batches = (JOB.batch, *[0] * (len(layers) - 1))
    placed: dict[str, Any] = {"pinned": (0,) * len(layers), "replicated": 16, "exchange": "local"}
    return Candidate(
        strategy="pipeline", batches=batches, layers=layers, **{"micro_batches": 32, **placed, **changes}
    )


def row_of(clusters: Fleet, asked: Job = JOB) -> PlanRow:
    (row,) = plan(asked, clusters, strategies=["pipeline"], together=True).rows
    return row


def test_layers_are_partitioned_by_speed() -> None:
    fast = site("fast")
    row = row_of(fleet(site("slow", flops=fast.flops / 3), fast, bytes_per_s=1e11))
    assert row.placement == "layers 6+18"
    assert row_json(row)["placement"]["layers"] == {"slow": 6, "fast": 18}


def test_memory_limits_the_fast_clusters_layers() -> None:
    near = {"bytes_per_s": 1e11, "one_way_s": 1e-4}
    slow = site("slow", ranks=1, flops=site("fast").flops / 3, memory_bytes=1e12)
    states = 18 * count(JOB.model).total
    row = row_of(fleet(slow, site("fast", ranks=1, memory_bytes=states / 2), **near))
    assert not row.too_full
    assert row.candidate.layers[1] < 12
    more = replace(row.candidate, layers=(row.candidate.layers[0] - 1, row.candidate.layers[1] + 1))
    assert predict(JOB, row.fleet, more).out_of_memory(row.fleet) == ["fast"]


def test_zero_sharding_is_used_if_stages_are_impossible() -> None:
    """The clusters' rank counts have no common divisor."""
    dense = job(
        model={**DEEP, "num_experts": 1, "top_k": 1, "moe_intermediate_size": 16384},
        sequence_length=256,
        reduce_bucket_size=250_000_000,
    )
    room = 2.5 * count(dense.model).total
    row = row_of(fleet(site("a", ranks=8, memory_bytes=room), site("b", ranks=7, memory_bytes=room)), dense)
    assert (row.candidate.stages, row.candidate.zero > 1, row.too_full) == (1, True, [])


def test_warmup_hides_latency_and_costs_memory() -> None:
    far = fleet(site("a"), site("b"), bytes_per_s=1e11, one_way_s=0.1)
    bare, covered = (predict(JOB, far, pipeline(12, 12, warmup_micro_batches=warmup)) for warmup in (0, 8))
    assert covered.step_s < bare.step_s / 2
    assert covered.memory[0].activations > bare.memory[0].activations
    assert covered.memory[1] == bare.memory[1]
    assert row_of(far).candidate.warmup_micro_batches > 0
    mixed = pipeline(
        4,
        8,
        12,
        warmup_micro_batches=2,
        engines=(Engine(1, False, 2), Engine(3, False, 1), Engine(1, False, 2)),
    )
    flying = [[stage.in_flight for stage in stages(JOB.model, mixed.of(at), at)] for at in range(3)]
    assert flying == [[9, 8], [5], [2, 1]]


@pytest.mark.parametrize("micro_batches", [1, 4, 32])
@pytest.mark.parametrize("layers", [(12, 12), (16, 8), (5, 19), (8, 8, 8), (4, 14, 6)])
def test_the_simulator_agrees_with_the_formula(layers: tuple[int, ...], micro_batches: int) -> None:
    """Links have enough warm-up and are faster than the stages (20 ms against at least 25). The optimizer is free."""
    clusters = fleet(
        *(site(name, ranks=1, memory_bytes_per_s=1e20) for name in "abc"[: len(layers)]),
        bytes_per_s=1e11,
        one_way_s=0.01,
    )
    candidate = pipeline(*layers, micro_batches=micro_batches, warmup_micro_batches=2, recompute=False)
    tokens = JOB.tokens_per_step // micro_batches
    times = layer_times(JOB, clusters.sites[0], tokens=tokens, candidate=candidate)
    passes = []
    for at, held in enumerate(layers):
        last = at == len(layers) - 1
        rows = tokens * JOB.model.top_k
        forward_s = held * (times.trunk[0] + rows * times.expert_row[0]) + last * times.ends[0]
        passes.append((forward_s, times.stage_s(dense=0, sparse=held, rows=rows, ends=last) - forward_s))
    away_s = 2 * ((tokens * JOB.model.hidden_size * 2 + FRAME_BYTES) / 1e11 + 0.01)
    links = len(layers) - 1
    expected_s = step_s(
        passes, [away_s] * links, warmup_counts([1] * len(layers), [2] * links), micro_batches
    )
    assert predict(JOB, clusters, candidate).step_s == pytest.approx(expected_s, rel=0.005)


@pytest.mark.parametrize(("bytes_per_s", "one_way_s"), [(1e11, 1e-4), (1e11, 0.1), (1e8, 0.01), (2e9, 0.05)])
@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"warmup_micro_batches": 3},
        {"warmup_micro_batches": 8, "stages": 4},
        {"zero": 3, "micro_batches": 4},
    ],
)
def test_screen_matches_the_simulator(bytes_per_s: float, one_way_s: float, changes: dict[str, Any]) -> None:
    """Includes bottleneck links, insufficient warm-up and a tied embedding."""
    tied = job(model={**DEEP, "vocab_size": 32000, "tie_word_embeddings": True})
    clusters = fleet(site("a"), site("b"), site("c"), bytes_per_s=bytes_per_s, one_way_s=one_way_s)
    candidate = pipeline(8, 10, 6, **changes)
    screened_s = Screen(tied, clusters, candidate).step_s(candidate)
    assert screened_s == pytest.approx(predict(tied, clusters, candidate).step_s, rel=0.15)


@pytest.mark.parametrize(
    ("candidate", "message"),
    [
        (
            pipeline(12, 11),
            "layers: expected 2 layer counts, one per cluster, got .* must sum to the model's 24",
        ),
        (pipeline(23, 1, stages=2), "at least one layer per pipeline stage"),
        (pipeline(12, 12, warmup_micro_batches=-1), "warmup_micro_batches: expected at least 0"),
        (replace(pipeline(12, 12), strategy="allreduce"), "layers: has no effect with strategy allreduce"),
    ],
)
def test_invalid_pipelines_are_rejected(candidate: Candidate, message: str) -> None:
    with pytest.raises(FieldError, match=message):
        predict(JOB, fleet(site("a"), site("b")), candidate)


def test_recipe_converts_to_and_from_a_pipeline(tmp_path: Path) -> None:
    """A pipeline recipe drops `min_clusters`, because it always waits, and needs checkpoints to roll back to."""
    clusters = [{"name": name, "processes": 8, "accelerator": "h100"} for name in "ab"]
    links = [{"between": ["a", "b"], "bandwidth": "8 Gbit/s", "rtt": "40 ms"}]
    topology = Topology.from_dict({"clusters": clusters, "links": links})
    requested = job(model=DEEP, dispatch_quantization="int8")
    both = fleet(site("a", interruptions_per_hour=1.0), site("b"))
    rows = plan(requested, both, strategies=["pipeline", "diloco"], exchange=["local"], together=True).rows
    row, other = (
        next(row for row in rows if row.candidate.strategy == name) for name in ("pipeline", "diloco")
    )
    data_parallel = Recipe.load(
        write_recipe(other, topology, tmp_path / "data_parallel.yaml"), ["fabric.min_clusters=2"]
    )
    for name, before in (("new", None), ("changed", data_parallel)):
        written = Recipe.load(write_recipe(row, topology, tmp_path / f"{name}.yaml", before))
        assert written.cross_cluster_pipeline is not None
        assert written.given_layers == dict(zip("ab", row.candidate.layers, strict=True))
        assert (
            written.cross_cluster_pipeline.activation_quantization,
            written.cross_cluster_pipeline.warmup_micro_batches,
        ) == ("int8", row.candidate.warmup_micro_batches)
        assert (written.fabric.min_clusters, written.train.checkpoint_interval_s) == (
            None,
            row.checkpoint_interval_s,
        )
    assert (
        Recipe.load(write_recipe(other, topology, tmp_path / "back.yaml", written)).cross_cluster_pipeline
        is None
    )


@pytest.mark.parametrize("level", LEVELS)
def test_a_pipeline_recomputes_only_as_much_as_memory_requires(level: Level) -> None:
    long = job(model=DEEP, sequence_length=32768, batch=2)
    start = replace(pipeline(12, 12, micro_batches=2, recompute=level), batches=(2, 0))
    ample = fleet(site("a", ranks=1), site("b", ranks=1))
    needed = [used.total for used in predict(long, ample, start).memory]
    sites = (
        replace(each, memory_bytes=1.001 * size / USABLE_SHARE)
        for each, size in zip(ample.sites, needed, strict=True)
    )
    assert row_of(fleet(*sites), long).candidate.recompute == level
