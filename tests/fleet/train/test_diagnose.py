"""Diagnosis ranks injected faults first in real runs, and steps can be replayed.

Findings about timing are excluded here; `tests/diagnosis` covers them with synthetic logs.
`benchmarks/diagnose.py` covers more faults.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from moe_fragment.diagnosis import Finding, diagnose
from moe_fragment.diagnosis.evidence import Evidence
from moe_fragment.observe import RunLog
from moe_fragment.run_directory import saved_steps
from tests.diagnosis.fault_injection import (
    SCENARIOS,
    TRAINING_MODES,
    FaultTarget,
    is_correct,
    recipe_of,
    run_with_fault,
    train_with,
)
from tests.fleet.commands import Command, no_leaked_processes
from tests.fleet.harness import Fleets, Rank
from tests.text import write_fixed_domains
from tests.train.runs import losses_of

SEED = 4
"""A seed that selects a fleet of 2 + 1 ranks."""
SHORT = {"train": {"steps": 40, "checkpoint_every": 0}}


@pytest.fixture
def home(tmp_path: Path) -> Iterator[Path]:
    with no_leaked_processes(tmp_path):
        yield tmp_path


@pytest.fixture(scope="module")
def text(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    """Recipe changes that select a fixed text: whether an anomaly crosses its threshold depends on the data."""
    directory = tmp_path_factory.mktemp("text")
    return {"data": {"domains": write_fixed_domains(directory), "cache_dir": str(directory / "cache")}}


def non_timing_findings(run: Path) -> list[Finding]:
    """Return the findings that do not depend on timing."""
    return [each for each in diagnose(run).findings if {one.kind for one in each.anomalies} != {"slow"}]


@pytest.mark.parametrize("cause", [name for name, plant in SCENARIOS.items() if not plant.timed])
def test_injected_fault_is_ranked_first(
    fleets: Fleets, tmp_path: Path, text: dict[str, Any], cause: str
) -> None:
    actual = non_timing_findings(
        run_with_fault(fleets, tmp_path, cause, SEED, text, {} if cause == "starved_expert" else SHORT)
    )
    assert actual
    assert is_correct(actual[0], cause, SEED), actual


def test_shuffled_text_is_detected_early_in_training(
    fleets: Fleets, tmp_path: Path, text: dict[str, Any]
) -> None:
    (actual,) = non_timing_findings(run_with_fault(fleets, tmp_path, "bad_data", 12, text, SHORT))
    assert is_correct(actual, "bad_data", 12), actual
    assert "look shuffled" in actual.evidence[0]


def train_without_integrity_checks(rank: Rank, recipe: dict[str, Any]) -> None:
    """Train without the integrity checks on weights and data, and without recomputation checks."""
    from moe_fragment.runtime.monitoring import integrity as witness

    with (
        mock.patch.object(witness.WeightChecksums, "before_update"),
        mock.patch.object(witness.WeightChecksums, "finish_step", return_value=None),
        mock.patch.object(witness.BigramModel, "surprise", return_value=(0.0, 0.0)),
        mock.patch.object(witness.IntegrityMonitor, "recompute"),
    ):
        train_with(rank, recipe)


def test_healthy_run_has_no_findings_and_checks_do_not_change_losses(
    fleets: Fleets, tmp_path: Path, text: dict[str, Any]
) -> None:
    changes = {"train": {"steps": 24, "eval_every": 8}, "model": {"config": {"attention_dropout": 0.1}}}
    watched, baseline = (
        recipe_of(tmp_path, name, (2, 1), SEED, TRAINING_MODES["local SGD"], text, changes) for name in "ab"
    )
    fleets(2, 1).run(train_with, watched)
    fleets(2, 1).run(train_without_integrity_checks, baseline)
    assert losses_of(tmp_path, watched) == losses_of(tmp_path, baseline)
    assert not non_timing_findings(tmp_path / "a")
    assert not diagnose(tmp_path / "a").unseen


def test_delays_are_recorded(fleets: Fleets, tmp_path: Path) -> None:
    """The recorded delay is at least the injected one; a busy machine can only increase it."""
    injections = (("slow_disk", FaultTarget(1, 0, 3, 0)), ("slow_link", FaultTarget(1, 0, 2, 0)))
    fleets(2, 1).run(
        train_with, recipe_of(tmp_path, "late", (2, 1), SEED, {"train": {"steps": 3}}), injections
    )
    evidence = Evidence(RunLog(tmp_path / "late"))
    assert evidence.table("read_s").loc[3, "bob"] >= 0.3
    assert evidence.table("link_1_s").loc[2, "ada"] > 0
    assert evidence.table("link_1_s")["bob"].isna().all()
    assert all(event.fields["took_s"] > 0 for event in evidence.events("checkpoint"))


def test_push_records_its_staleness(fleets: Fleets, tmp_path: Path) -> None:
    """Every outer step that a cluster misses contains a push from its peer."""
    recipe = recipe_of(tmp_path, "apart", (2, 1), SEED, TRAINING_MODES["decoupled"], {"train": {"steps": 16}})
    fleets(2, 1).run(train_with, recipe)
    behind = Evidence(RunLog(tmp_path / "apart")).table("trunk_behind")
    assert behind.count().sum() > 0
    assert (behind.sum() <= 16 // 4).all()


def replayed(home: Path, *words: object) -> dict[str, Any]:
    """Replay a step of `home/run` and return the report."""
    command = Command(home, "moe-fragment", "diagnose", "run", "--replay", *words, "--json", "--quiet")
    assert command.wait() == 0, command.output
    actual: dict[str, Any] = command.json
    return actual


def differing(actual: dict[str, Any]) -> set[tuple[int, str, str]]:
    return {(each["step"], each["what"], each["cluster"]) for each in actual["numbers"] if each["differs"]}


def test_step_replay(fleets: Fleets, home: Path) -> None:
    """Bob's computation is corrupted from step 8 on, but the replay's is not."""
    changes = {"train": {"steps": 9, "checkpoint_every": 3, "keep_checkpoints": 3}, "sync": {"codec": "int4"}}
    recipe = recipe_of(home, "run", (1, 1), SEED, changes)
    fleets(1, 1).run(train_with, recipe, (("wrong_arithmetic", FaultTarget(1, 0, 8, 0)),))
    before = {path: path.read_bytes() for path in (home / "run").rglob("*") if path.is_file()}

    elsewhere = replayed(home, 8, "--how", "elsewhere")
    assert (elsewhere["from_step"], elsewhere["parted_at"]) == (6, None)
    assert [each["computed_by"] for each in elsewhere["numbers"][:2]] == ["bob", "ada"]
    assert {(8, "loss", "ada"), (8, "loss", "bob")} & differing(elsewhere) == {(8, "loss", "bob")}
    assert "batches of bob on ada" in elsewhere["verdict"]

    plain = replayed(home, 5, "--how", "uncompressed")
    assert (plain["from_step"], plain["parted_at"]) == (3, None)
    assert {(5, "codec_error", "ada"), (5, "grad_norm", "ada")} <= differing(plain)
    assert not {(5, "loss", "ada"), (5, "loss", "bob")} & differing(plain)

    exact = replayed(home, 2)
    assert (exact["from_step"], len(exact["numbers"])) == (0, 8)
    assert all(each["was"] == each["now"] for each in exact["numbers"])

    assert {path: path.read_bytes() for path in (home / "run").rglob("*") if path.is_file()} == before
    assert not [step for cluster in home.glob("run-replay-*/*/") for step in saved_steps(cluster)]
