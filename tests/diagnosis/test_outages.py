"""`diagnose` and `report` name each outage and the fleet's response, and give only advice that applies."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from moe_fragment.diagnosis import diagnose
from moe_fragment.launch.replay import replay_launches
from moe_fragment.observe import RunLog, report, tables
from moe_fragment.prose import join_names
from moe_fragment.run_directory import checkpoint_path, write_manifest
from moe_fragment.schema import ConfigError
from moe_fragment.settings.experts import MASKING_COST
from moe_fragment.settings.recipe import Recipe
from tests.diagnosis.synthetic_logs import Change, during, event, outage, write_demo_log, write_log

SPIKE = during(44, 46, loss=2.0)
DECOUPLED = ("experts.exchange=local", "sync.strategy=decoupled")
REPLICAS = ("experts.exchange=replicas",)
WAIT = "saved step 44 and waiting for cluster beta, because no copy of its experts exists"


def add_events(run: Path, cluster: str, *events: tuple[float, int, str, str]) -> None:
    """Append events, each given as (time, step, kind, message)."""
    with (run / cluster / "events.jsonl").open("a") as file:
        for values in events:
            print(
                json.dumps(dict(zip(("time", "step", "kind", "message"), values, strict=True), fields={})),
                file=file,
            )


def test_pipeline_outage_survives_the_rollback(tmp_path: Path) -> None:
    run, joined = write_log(tmp_path), "the pipeline that paused at step 44 has all its stages again"
    for name, skew_s in (("ada", 0), ("cyd", 900)):
        add_events(
            run,
            name,
            (
                skew_s + 100.0,
                44,
                "gone",
                "cluster bob is gone (it closed the link); the pipeline waits for it",
            ),
            (skew_s + 130.0, 40, "resumed", ""),
            (skew_s + 131.0, 40, "joined", joined),
        )
    (finding,) = diagnose(run).findings
    assert (finding.title, finding.clusters, finding.lost_s) == (
        "Cluster outage (training paused)",
        ("bob",),
        30,
    )
    assert "the rollback repeated steps 41 to 44" in finding.evidence
    assert tables.interruptions(report(run)).rows == (
        ("waited for bob, then rolled back to step 40", "44", "30 s"),
    )
    add_events(run, "ada", (2000.0, 70, "joined", joined.replace("44", "77")))
    assert [wait["step"] for wait in report(run)["waits"]] == [44, 77], "a stage restarted unnoticed"


@pytest.mark.parametrize("names", [join_names(["bob", "cyd", "dee"]), "bob and cyd and dee"])
def test_wait_names_each_of_three_clusters(tmp_path: Path, names: str) -> None:
    """The second spelling is that of earlier releases."""
    run = write_log(tmp_path)
    add_events(run, "ada", (100.0, 44, "waiting", WAIT.replace("beta", names)), (130.0, 44, "joined", ""))
    (wait,) = report(run)["waits"]
    assert list(wait["clusters"]) == ["bob", "cyd", "dee"]
    assert tables.interruptions(report(run)).rows == (("waited for bob, cyd and dee", "44", "30 s"),)


def test_coordinator_outage_explains_the_stall(tmp_path: Path) -> None:
    stall = during(45, 45, step_s=37.0)
    assert diagnose(write_log(tmp_path / "unlogged", stall)).findings[0].cause == "unknown"
    run = write_log(tmp_path / "run", stall, event(45, None, "coordinator_outage", seconds=37.0))
    (finding,) = diagnose(run).findings
    assert (finding.cause, finding.anomalies[0].kind) == ("lost_coordinator", "slow")
    assert finding.evidence == ("ada, bob and cyd could not reach the coordinator for 37 s",)
    assert len(tables.interruptions(report(run)).rows) == 1


@pytest.mark.parametrize("response", ["masked", "replicas"])
def test_response_is_named_even_without_a_spike(tmp_path: Path, response: str) -> None:
    masked = response == "masked"
    run = write_demo_log(
        tmp_path, *outage(41, 60, "beta", response), overrides=["experts.on_cluster_loss=mask"] * masked
    )
    (finding,), summary = diagnose(run).findings, report(run)
    assert finding.response == response
    assert (MASKING_COST in finding.evidence) == ("on_cluster_loss=replicas" in finding.advice) == masked
    assert ("frozen replicas served its experts in 20 steps" in finding.evidence) != masked
    assert (summary["masked_steps"], summary["replica_steps"]) == ((20, 0) if masked else (0, 20))
    assert (len(summary["warnings"]), summary["replica_exchange"]) == (masked, False)


@pytest.mark.parametrize(("held", "masked"), [([[0, 1], [2, 3]], 20), ([[0, 1, 2, 3], [2, 3]], 0)])
def test_earlier_versions_masked_pinned_experts(tmp_path: Path, held: list[Any], masked: int) -> None:
    run = write_demo_log(tmp_path, during(41, 60, absent=("beta",)))
    (run / "alpha" / "placement.json").write_text(
        json.dumps({"clusters": ["alpha", "beta"], "layers": {0: held}})
    )
    assert report(run)["masked_steps"] == masked
    assert "replica" not in diagnose(run).findings[0].advice.lower()


def test_local_routing_of_a_pretrained_model_is_not_healthy(tmp_path: Path) -> None:
    run = write_log(
        tmp_path, event(10, None, "masked", setting="experts.exchange: local"), event(60, None, "resumed")
    )
    (finding,) = diagnose(run).findings
    assert (finding.cause, finding.first_step, finding.last_step) == ("masked_experts", 11, 60)
    assert "masked in 50 of 100 steps" in report(run)["warnings"][0]


@pytest.mark.parametrize("fraction", [0, 0.5])
def test_backups_are_advised_only_if_missing(tmp_path: Path, fraction: float) -> None:
    run = write_demo_log(tmp_path, overrides=[f"fabric.backup_bandwidth_fraction={fraction}"])
    add_events(run, "alpha", (10.0, 44, "waiting", WAIT), (70.0, 44, "joined", ""))
    (finding,) = diagnose(run).findings
    assert (finding.response, finding.lost_s, finding.evidence) == ("waited", 60, (WAIT,))
    assert ("backup" in finding.advice) == (not fraction)
    assert not report(run)["warnings"]
    add_events(run, "alpha", (90.0, 100, "waiting", WAIT), (95.0, 100, "stopped", ""))
    assert "paused after step 100 to wait for cluster beta" in report(run)["warnings"][0]


@pytest.mark.parametrize(
    ("overrides", "changes", "refusal"),
    [
        ((), [], None),
        (DECOUPLED, [], "order in which clusters arrive"),
        (REPLICAS, [during(1, 100, replica_age=5)], "do not hold the frozen replicas"),
        (REPLICAS, [during(1, 100, replica_age=0)], None),
        ((), outage(21, 25, "beta", "replicas"), "step 21, which ran without cluster beta"),
        ((), outage(11, 15, "beta", "replicas"), None),
    ],
    ids=["plain", "decoupled", "replicas", "frozen experts", "failover", "failover before the checkpoint"],
)
def test_replay_is_advised_unless_it_is_refused(
    tmp_path: Path, overrides: tuple[str, ...], changes: list[Change], refusal: str | None
) -> None:
    log = RunLog(write_demo_log(tmp_path, SPIKE, *changes, overrides=overrides))
    for directory in log.directories:
        checkpoint_path(directory, 20).mkdir(parents=True)
        write_manifest(checkpoint_path(directory, 20), {})
    advice = diagnose(log).findings[-1].advice
    if refusal is None:
        assert "--replay 44 --how exact" in advice
        assert replay_launches(log, 44, "exact")
    else:
        assert "replay" not in advice.lower()
        with pytest.raises(ConfigError, match=refusal):
            replay_launches(log, 44, "exact")


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        (("sync.codec=int8",), {"train.shares=auto", "sync.error_feedback=0.95"}),
        (("sync.codec=int8", "sync.error_feedback=0.5", "train.shares=auto"), set()),
        (DECOUPLED, {"sync.scale_interval_by_speed=true"}),
    ],
)
def test_advised_settings_are_valid_and_new(
    tmp_path: Path, overrides: tuple[str, ...], expected: set[str]
) -> None:
    slow = during(41, 60, step_s=2.0), during(41, 60, "beta", compute_s=2.0)
    faults = during(1, 100, codec_error=0.7), during(80, 80, "beta", trunk_behind=20)
    findings = diagnose(write_demo_log(tmp_path, *slow, *faults, overrides=overrides)).findings
    assert len(findings) == 3
    assert set(re.findall(r"Set (\S+)", " ".join(item.advice for item in findings))) == expected
    Recipe.load("demo", [*overrides, *expected])
