"""The final model was trained on every example once, although clusters left, changed or were restarted."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.fleet.commands import Command, no_leaked_processes
from tests.fleet.finetuning import save_base
from tests.fleet.harness import topology_of
from tests.fleet.recovery.epoch_script import EXAMPLES, FATAL_STEP
from tests.fleet.spot import OBSERVER, SpotFleet, write_examples
from tests.patience import limits
from tests.s3 import BUCKET, s3

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

ROWS = 260
TRAINING_EXAMPLES = 247
PLANNED_STEPS = 31


@pytest.fixture
def fleet(tmp_path, monkeypatch):
    overrides = [
        "fabric.min_clusters_to_start=2",
        "train.checkpoint_every=10",
        "train.checkpoint_interval=null",
    ]
    with (
        s3(monkeypatch.setenv),
        SpotFleet(
            tmp_path,
            f"s3://{BUCKET}",
            examples=ROWS,
            overrides=overrides,
            preload=[OBSERVER, "tests.fleet.bad_rank"],
        ) as fleet,
    ):
        yield fleet


def start(fleet, *overrides, stall_after=None):
    machines = [fleet.join(name, *overrides) for name in fleet.clusters]
    for machine in machines:
        machine.control(stall_after=stall_after)
    return machines


def finish(*machines):
    for machine in machines:
        assert machine.wait() == 0, machine.output


def assert_every_example_once(fleet):
    assert fleet.miscounted_examples(fleet.exported_weights(), TRAINING_EXAMPLES) == {}
    status = fleet.command(fleet.home, "status", fleet.address, "--json")
    assert status.wait() == 0, status.output
    assert status.json["state"] == "finished"
    assert status.json["step"] == status.json["total_steps"]
    assert status.json["untrained"] is None


def cancel_halfway(fleet):
    """Preempt all machines after step 14."""
    machines = start(fleet, stall_after=14)
    for machine in machines:
        machine.wait_for_step(14)
    for machine in machines:
        machine.preempt()
    for machine in machines:
        machine.control(stall_after=None, idle_s=0.2)
    for machine in machines:
        assert machine.wait() == 75, machine.output
    assert max(machine.step for machine in machines) < PLANNED_STEPS


def test_the_survivor_trains_the_examples_of_a_lost_cluster(fleet):
    aws, gcp = start(fleet, "fabric.heartbeat_timeout=12 s", stall_after=14)
    gcp.wait_for_step(14)
    gcp.kill()
    aws.control(stall_after=None)
    finish(aws)
    assert aws.step == 10 + (PLANNED_STEPS - 10) * 2
    assert aws.events("run_length")[-1]["fields"] == {"last_step": aws.step}
    rates = [row["learning_rate"] for row in aws.rows("metrics")]
    assert rates[PLANNED_STEPS] > rates[-1], "the schedule follows the data"
    assert_every_example_once(fleet)


def test_the_survivor_trains_the_examples_of_a_cluster_with_nan_gradients(fleet):
    aws, gcp = (fleet.join(name, FAULT="gradients gcp 5") for name in fleet.clusters)
    assert gcp.wait() == 2, gcp.output
    finish(aws)
    assert_every_example_once(fleet)


def test_another_rank_count_continues_the_epoch(fleet):
    cancel_halfway(fleet)
    fleet.edit_cluster("gcp", processes=2)
    aws, gcp = start(fleet)
    finish(aws, gcp)
    assert aws.events("resumed")[0]["step"] >= 10
    assert not aws.events("data_changed")
    assert_every_example_once(fleet)


def test_appended_rows_are_refused_until_the_epoch_is_finished(fleet):
    cancel_halfway(fleet)
    write_examples(fleet.data, ROWS + 26)
    for machine in start(fleet):
        assert machine.wait() == 2, machine.output
        assert "the training data or its settings changed since step" in machine.output
    write_examples(fleet.data, ROWS)
    finish(*start(fleet))
    assert_every_example_once(fleet)


def test_a_trainer_finishes_its_epoch_without_a_lost_cluster(tmp_path):
    save_base(tmp_path / "base")
    config = {
        "name": "run",
        "out": str(tmp_path),
        "topology": topology_of((1, 1)).to_dict(),
        "fabric": {"min_clusters": 1, **limits(heartbeat=2)},
        "placement": {"policy": "replicated"},
        "experts": {"exchange": "local"},
    }
    (tmp_path / "fleet.yaml").write_text(json.dumps(config))
    script = Path(__file__).with_name("epoch_script.py")
    with no_leaked_processes(tmp_path):
        command = Command(tmp_path, "moe-fragment", "launch", "fleet.yaml", "--script", script)
        assert command.wait() == 0, command.output
    ada, bob = (
        [*map(json.loads, (tmp_path / f"{name}.jsonl").read_text().splitlines())] for name in ("ada", "bob")
    )
    examples = [example for row in (*ada, *bob) for example in row["examples"]]
    assert len(bob) >= FATAL_STEP
    assert len(ada) > EXAMPLES // 4
    assert set(examples) == set(range(EXAMPLES))
    assert len(examples) < EXAMPLES + 4
    assert ada[-1]["epoch"] == 1
    assert [row["rate"] for row in ada] == sorted((row["rate"] for row in ada), reverse=True)
    assert ada[-1]["rate"] == pytest.approx(1e-3), "the last step of the linear schedule"
