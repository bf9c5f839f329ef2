"""Tests the goodput benchmark's failure schedules and predictions, without training."""

from __future__ import annotations

import itertools
import json
import math
import random
from pathlib import Path
from typing import Any

import pytest

from benchmarks.fault_tolerance.fault_fleets import BATCH
from benchmarks.fault_tolerance.goodput import by_chance, by_trace, settings
from benchmarks.fault_tolerance.goodput_fleet import SAVE_EVERY, Away, PreemptibleFleet, counted
from benchmarks.fault_tolerance.goodput_predicted import Asked, formula, simulated
from tests.diagnosis.synthetic_logs import NAMES, outage, write_log


def trace(path: Path, *rows: tuple[float, int]) -> Path:
    path.write_text(json.dumps([{"Time": time, "GPUs": gpus} for time, gpus in rows]))
    return path


def test_gpu_trace_becomes_a_failure_schedule(tmp_path: Path) -> None:
    """Each cluster needs five GPUs, and the last clusters are lost first."""
    path = trace(tmp_path / "trace.json", (0, 16), (600, 9), (1200, 10), (1800, 16), (3000, 14), (3600, 14))
    schedule = by_trace(path, 3, 36.0)
    assert schedule.absences == (Away(1, 6.0, 12.0), Away(2, 6.0, 18.0), Away(2, 30.0, 36.0))
    assert schedule.label == "trace, 100 times as fast"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("{}", "Time: expected two rows"),
        ("[1, 2]", "expected a JSON list"),
        ("nothing", "expected a JSON list"),
        ('[{"Time": 0, "GPUs": 9}, {"Time": 0, "GPUs": 9}]', "each later"),
        ('[{"Time": 0, "GPUs": 2}, {"Time": 9, "GPUs": 1}]', "at least 3"),
    ],
)
def test_another_format_is_refused(tmp_path: Path, text: str, message: str) -> None:
    path = tmp_path / "trace.json"
    path.write_text(text)
    with pytest.raises(ValueError, match=message):
        by_trace(path, 3, 36.0)


def test_steps_that_are_repeated_count_once() -> None:
    rows = [
        {"step": step, "life": life}
        for life, steps in enumerate([(3, 4, 5, 6), (4, 5), (9,)])
        for step in steps
    ]
    assert {step: row["life"] for step, row in counted(rows).items()} == {3: 0, 4: 1, 5: 1, 9: 2}


@pytest.mark.parametrize(
    ("response", "expected"), [("masked", (240_000, 20, 0)), ("replicas", (280_000, 0, 20))]
)
def test_masked_steps_are_no_goodput(tmp_path: Path, response: str, expected: tuple[int, ...]) -> None:
    fleet = object.__new__(PreemptibleFleet)  # without processes
    run = write_log(tmp_path, *outage(41, 60, "cyd", response))
    vars(fleet).update(names=NAMES, _directory=run, _begun_s=0.0, _stops=False, _happened=[])
    record = fleet.record(math.inf)
    assert (record.tokens, record.masked_steps, record.replica_steps) == expected


def test_random_failure_schedule() -> None:
    schedule = by_chance(3, 20.0, 5.0, 10_000.0, random.Random(0))
    assert schedule == by_chance(3, 20.0, 5.0, 10_000.0, random.Random(0))
    assert len(schedule.absences) == pytest.approx(3 * 10_000 / 25, rel=0.15)
    for cluster in range(3):
        own = [away for away in schedule.absences if away.cluster == cluster]
        assert all(away.until_s - away.from_s == pytest.approx(5.0) for away in own)
        assert all(one.until_s < other.from_s for one, other in itertools.pairwise(own))


def scenario(**changes: Any) -> Asked:
    """Return a scenario in which one of three clusters is down twice for 30 of 300 seconds."""
    given = {
        "clusters": 3,
        "batch": BATCH,
        "every": 1,
        "step_s": 0.5,
        "seconds": 300.0,
        "absences": (Away(1, 50.0, 80.0), Away(1, 150.0, 180.0)),
        "starts_s": (0.75, 0.75),
        "all_stop": False,
    }
    return Asked(**(given | changes))


@pytest.mark.parametrize("predicted", [simulated, formula])
def test_predictions(predicted: Any) -> None:
    # A third is away for a fifth of the time, and the others wait for a second or so, twice.
    assert predicted(scenario()) == pytest.approx(1 - 0.2 / 3 - 2.5 / 300, abs=0.01)
    # If all stop, they also repeat what they have done since the last checkpoint.
    repeated_s = 2 * SAVE_EVERY / 2 * 0.5
    assert predicted(scenario(all_stop=True)) == pytest.approx(0.8 - repeated_s / 300, abs=0.03)
    assert predicted(scenario(absences=(), starts_s=())) == pytest.approx(1.0, abs=0.01)
    # Local steps since the last outer step are lost too, and the cluster rejoins only at the next one.
    every = scenario(every=40, starts_s=(10.5, 10.5))
    assert predicted(every) == pytest.approx(1 - (60 + 2 * 20) / 300 / 3 - 2 / 300, abs=0.03)


def test_predicted_candidate_matches_the_benchmark() -> None:
    for every in (1, 20):
        sections = settings(3, every).sections
        assert (
            scenario(every=every).way.strategy == sections.get("sync", {"strategy": "allreduce"})["strategy"]
        )
        assert scenario(every=every).way.every == every
