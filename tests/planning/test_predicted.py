"""Tests the prediction benchmark's settings and the planner's error on its recorded runs."""

from __future__ import annotations

import itertools
import math
import statistics
from types import SimpleNamespace
from typing import Any

import pytest

from benchmarks.fleet import read_rows
from benchmarks.planning import predicted
from benchmarks.planning.predicted_models import EXPERTS, MODELS, TOP_K
from benchmarks.planning.predicted_runs import held_experts, periods
from benchmarks.planning.predicted_settings import (
    BUCKETED,
    RELAYED,
    SETTINGS,
    Compute,
    Messages,
    Setting,
    Workload,
    fleet_of,
)
from moe_fragment import planning
from moe_fragment.placement import place_experts
from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.planning.cost_model.wire_bytes import describe_codec, wire_bytes

MESSAGES = Messages(1e-3, 5e8)


@pytest.mark.parametrize("name", MODELS)
def test_planned_model_matches_the_trained_model(name: str) -> None:
    import torch
    from transformers import AutoModelForCausalLM

    with torch.device("meta"):
        model = AutoModelForCausalLM.from_config(MODELS[name].configuration())
    shape = count(Workload(model=name).job().model)
    assert shape.total == sum(parameter.numel() for parameter in model.parameters())


def test_settings_are_many_and_different() -> None:
    names = [setting.name for setting in SETTINGS]
    assert len(names) == len(set(names)) >= 20
    assert set(RELAYED) <= set(names)
    assert len(RELAYED) >= 6
    assert set(BUCKETED) <= set(names)
    assert {setting.candidate().strategy for setting in SETTINGS} >= {
        "allreduce",
        "butterfly",
        "local_sgd",
        "diloco",
        "streaming_diloco",
    }


@pytest.mark.parametrize("setting", SETTINGS, ids=lambda setting: setting.name)
def test_candidate_matches_the_run_settings(setting: Setting) -> None:
    from moe_fragment.sync import SyncConfig

    work = setting.workload
    topology = setting.topology()
    sync = SyncConfig.model_validate(setting.sync)
    requested = setting.candidate()
    assert (requested.every, requested.overlap, requested.fragments) == (
        sync.every,
        sync.overlap,
        sync.fragments or 1,
    )
    assert requested.strategy == sync.strategy
    assert sum(requested.pinned) + requested.replicated == EXPERTS
    placement = place_experts(
        topology,
        num_experts=EXPERTS,
        layers=MODELS[work.model].layers,
        policy="manual",
        table=held_experts(work, topology.names),
    )
    assert placement.counts()[0] == tuple(own + requested.replicated for own in requested.pinned)
    if setting.exchange == "local":
        assert min(placement.counts()[0]) >= TOP_K
    for batch, size in zip(work.batches, work.sizes, strict=True):
        assert batch % (size * work.micro_batches) == 0
    assert work.job().batch == sum(requested.batches)


@pytest.mark.parametrize("size", [128, 12_800])
def test_codec_sizes_match_the_planner(size: int) -> None:
    from moe_fragment.codecs import parse_codec

    for name in (None, "bf16", "int8", "int4"):
        assert parse_codec(name).payload_bytes(size) == wire_bytes(size, describe_codec(name))


def test_fleet_combines_configured_links_and_measurements() -> None:
    (setting,) = (setting for setting in SETTINGS if setting.name == "three, one far")
    fleet = fleet_of(setting, Compute((0.1, 0.2, 0.4)), MESSAGES)
    assert [site.step_s_per_token for site in fleet.sites] == [0.1 / 512, 0.2 / 512, 0.4 / 512]
    assert fleet.sites[0].flops == pytest.approx(2 * fleet.sites[1].flops)
    near = fleet.paths[0, 1]
    far = fleet.paths[2, 0]
    assert (near.bytes_per_s, near.one_way_s) == (200e6 / 8, 0.01)
    assert (far.bytes_per_s, far.one_way_s) == (50e6 / 8, 0.05)
    assert set(fleet.paths) == set(itertools.permutations(range(3), 2))
    assert {path.message_s for path in fleet.paths.values()} == {1e-3}


def test_a_link_is_no_faster_than_the_machine() -> None:
    (setting,) = (setting for setting in SETTINGS if setting.name == "allreduce, far")
    fleet = fleet_of(setting, Compute((0.1, 0.1)), MESSAGES)
    assert fleet.paths[0, 1].bytes_per_s == 5e8


def test_token_bucket_rejects_more_than_two_clusters() -> None:
    (setting,) = (setting for setting in SETTINGS if setting.name == "three, one far")
    with pytest.raises(ValueError, match="one link out of a cluster"), predicted.links_of(setting, "tbf"):
        pass


def test_incomplete_periods_are_dropped() -> None:
    assert periods([0.0, 1.0, 3.0, 6.0, 10.0], 2) == [3.0, 7.0]
    assert periods([0.0, 1.0, 3.0, 6.0], 2) == [3.0]
    assert periods([0.0], 1) == []


def test_held_experts_are_pinned_plus_replicated() -> None:
    work = Workload(model="small", pinned=(1, 3))
    assert held_experts(work, ("a", "b")) == {"a": [0, 4, 5, 6, 7], "b": [1, 2, 3, 4, 5, 6, 7]}


ROW = {
    "links": "emulated",
    "setting": "allreduce",
    "bandwidth": "100 Mbit/s",
    "rtt": "40 ms",
    "compute_s": "0.1 0.2",
    "message_s": "1e-3",
    "bytes_per_s": "5e8",
    "step_s": "0.4",
    "others": "0.01",
    "bytes": "0>1:1000.0 1>0:500.0",
}


def test_errors_are_relative_to_what_was_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    requested = []

    def answer(*arguments: object) -> SimpleNamespace:
        requested.append(arguments)
        return SimpleNamespace(step_s=0.5, wan_bytes={(0, 1): 1010.0, (1, 0): 480.0})

    monkeypatch.setattr(planning, "predict", answer, raising=False)
    result = predicted.predict(ROW)
    assert result["error"] == pytest.approx(0.25)
    assert result["bytes_error"] == pytest.approx(-0.04)
    job, fleet, candidate = requested[0]
    assert job.tokens_per_step == 1024
    assert fleet.sites[1].step_s_per_token == 0.2 / 512
    assert candidate.strategy == "allreduce"
    text = predicted.render([ROW | result])
    assert "**+25.0%**" in text
    assert "emulated: step median 25.0%, worst +25.0%, bytes median 4.0%, worst -4.0%" in text


def test_rows_without_predictions_are_rendered() -> None:
    text = predicted.render([ROW])
    assert "1 settings, 0 of them compute-bound" in text
    assert "median" not in text


def test_a_row_of_an_unknown_setting_is_refused() -> None:
    with pytest.raises(KeyError, match="gone"):
        predicted.predict(ROW | {"setting": "gone"})


def test_compute_share_uses_the_slowest_cluster() -> None:
    assert predicted.share(ROW) == pytest.approx(0.5)
    assert math.isfinite(predicted.share(ROW | {"compute_s": 0.1}))


@pytest.fixture(scope="module")
def shipped() -> list[dict[str, Any]]:
    """Return the recorded measurements with current predictions."""
    return [row | predicted.predict(row) for row in read_rows(predicted.DATA)]


def test_recorded_runs_are_predicted(shipped: list[dict[str, Any]]) -> None:
    assert len({row["setting"] for row in shipped}) >= 20
    assert sum(predicted.share(row) >= predicted.COMPUTE_BOUND for row in shipped) >= len(shipped) / 3
    for links in predicted.LINKS:
        errors = [abs(row["error"]) for row in shipped if row["links"] == links]
        assert statistics.median(errors) <= 0.10
        assert max(errors) <= 0.20
    timed = {
        setting.name for setting in SETTINGS if setting.workload.traffic_budget_fraction
    }  # Their traffic depends on the step time.
    for row in shipped:
        assert abs(row["bytes_error"]) <= (0.15 if row["setting"] in timed else 0.02)


def test_manual_shows_the_current_errors(shipped: list[dict[str, Any]]) -> None:
    page = (predicted.fleet.ROOT / "docs" / "benchmarks" / "planner.md").read_text()
    assert predicted.render(shipped).split("\n\n")[-1] in page
    errors = [abs(row["error"]) for row in shipped]
    text = f"within {100 * statistics.median(errors):.1f} % of measured ones (median; worst {100 * max(errors):.0f} %)"
    assert text in page
