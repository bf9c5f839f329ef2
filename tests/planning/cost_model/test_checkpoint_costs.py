"""Tests the cost of checkpoints in plans, and the intervals and timeouts in written recipes."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from moe_fragment.planning import Job, predict, simulate
from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.checkpoints import interval_steps, pause_s, peer_restore_s, resume_s
from moe_fragment.planning.search.recipe_writer import write_recipe
from moe_fragment.planning.search.result import PlanRow, make_row
from moe_fragment.planning.search.timeouts import raised_timeouts
from moe_fragment.planning.sites import fleet_of
from moe_fragment.settings.fabric import FabricConfig
from moe_fragment.settings.recipe import Recipe
from moe_fragment.topology import Topology


def two_sites(bandwidth: str = "10 Gbit/s", **cluster: Any) -> Topology:
    site = {"processes": 32, "ranks_per_node": 8, "accelerator": "h100", **cluster}
    link = {"between": "all", "bandwidth": bandwidth, "rtt": "30 ms"}
    return Topology.from_dict({"clusters": [{"name": name, **site} for name in "ab"], "links": [link]})


def diloco(topology: Topology, **changes: Any) -> PlanRow:
    job = Job(model="Qwen3-30B-A3B", sequence_length=4096, batch=512, **changes)
    fleet, _ = fleet_of(topology, dtype="bf16", streams=None)
    layout = {"batches": (256, 256), "pinned": (0, 0), "replicated": 128, "zero": 3, "micro_batches": 8}
    candidate = Candidate(strategy="diloco", every=30, exchange="local", **layout)
    return make_row(job, fleet, candidate, predict(job, fleet, candidate))


def test_costs_of_a_611_gb_checkpoint() -> None:
    row = diloco(two_sites(), checkpoint_every=60)
    assert row.pause_s == pytest.approx(611 / 32 / 3.2, rel=0.01)
    assert resume_s(row.job, row.fleet, row.candidate, 0) == pytest.approx(611 / 32 / 0.9, rel=0.01)
    network_s = 16 * 30.5e9 / row.fleet.paths[1, 0].bytes_per_s
    assert peer_restore_s(row.job, row.fleet, row.candidate, 0) == pytest.approx(
        106 + network_s + 21, rel=0.01
    )
    assert row.tokens_per_s == pytest.approx(60 * 512 * 4096 / (60 * row.prediction.step_s + row.pause_s))


def test_gateways_limit_a_restore_over_a_fast_link() -> None:
    row = diloco(two_sites("100 Gbit/s"))
    assert peer_restore_s(row.job, row.fleet, row.candidate, 0) == pytest.approx(106 + 106 + 21, rel=0.01)


@pytest.mark.parametrize(
    ("changes", "steps", "paused_s"),
    [
        ({}, 600, 6),
        ({"tokens": 1440 * 512 * 4096}, 180, 6),
        ({"tokens": 480 * 512 * 4096}, 120, 6),  # 20 times the pause
        ({"checkpoint_every": 7}, 7, 106),
        ({"checkpoint_interval_s": 40}, 120, 6),  # at the first outer step after the write
        ({"checkpoint_interval_s": 40, "checkpoint_every": 7}, 7, 106),
    ],
)
def test_interval_with_steps_of_one_second(changes: dict[str, Any], steps: int, paused_s: float) -> None:
    """The snapshot takes 6 s, and the write 106 s."""
    row = diloco(two_sites(), **changes)
    assert interval_steps(row.job, row.fleet, row.candidate, 1.0) == steps
    assert pause_s(row.job, row.fleet, row.candidate, 1.0) == pytest.approx(paused_s, rel=0.01)


def test_formula_and_simulation_charge_the_same() -> None:
    row = diloco(two_sites(interruptions_per_hour=0.1))
    run = simulate(row.job, row.fleet, row.candidate, rounds=30_000, min_clusters=2)
    assert run.tokens / run.seconds == pytest.approx(
        row.goodput_stopped / row.goodput * row.tokens_per_s, rel=0.015
    )


def test_written_recipe_outlasts_the_predicted_waits(tmp_path: Path) -> None:
    topology = two_sites("500 Mbit/s")
    row = diloco(topology)
    written = Recipe.load(write_recipe(row, topology, tmp_path / "planned.yaml"))
    assert written.train.checkpoint_interval_s == row.checkpoint_interval_s == 600
    assert written.fabric.exchange_timeout_s > 30.5 * 32  # one fp32 sync
    assert written.fabric.quorum_timeout_s > 30 * row.prediction.step_s
    assert written.fabric.load_timeout_s > peer_restore_s(row.job, row.fleet, row.candidate, 0) > 7200
    assert written.fabric.heartbeat_timeout_s == FabricConfig().heartbeat_timeout_s
    assert raised_timeouts(row, written.fabric) == {}
    generous = {"exchange_timeout": "10 h", "quorum_timeout": "11 h", "join_timeout": "12 h"}
    assert set(raised_timeouts(row, FabricConfig.model_validate(generous))) == {"load_timeout"}
