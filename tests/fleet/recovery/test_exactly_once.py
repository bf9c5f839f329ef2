"""The final model was trained on every example once, although clusters left, changed or were restarted."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch
import yaml

from moe_fragment.launch.startup_phases import PHASES
from moe_fragment.observe.layout import DROPPED, SYNC_POISONED
from tests.fleet.commands import RUN_S, Command, no_leaked_processes, until
from tests.fleet.finetuning import save_base
from tests.fleet.harness import topology_of
from tests.fleet.ledger import read_records
from tests.fleet.recovery import tally_script
from tests.fleet.recovery.epoch_script import EXAMPLES, FATAL_STEP
from tests.fleet.recovery.test_bad_cluster import check_result, named
from tests.fleet.spot import OBSERVER, OVERLAPPED, SpotFleet, write_examples
from tests.patience import limits, scale_wait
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


def test_an_update_in_flight_is_trained_again_if_its_cluster_is_lost(fleet):
    fleet.overrides += [*OVERLAPPED, "fabric.heartbeat_timeout=12 s"]
    aws, gcp = start(fleet, stall_after=14)
    gcp.wait_for_step(14)
    gcp.kill()
    aws.control(stall_after=17)
    aws.wait_for_step(17)
    replacement = fleet.join("gcp")
    until(lambda: replacement.phase >= PHASES.index("building the model"), RUN_S, lambda: replacement.output)
    aws.control(stall_after=None, idle_s=scale_wait(1.0))
    replacement.wait_for_step(18)
    aws.control(idle_s=0.0)
    finish(aws, replacement)
    assert_every_example_once(fleet)


@pytest.mark.parametrize("sync", [("sync.every=1",), OVERLAPPED], ids=["blocking", "overlapped"])
def test_the_batch_of_a_cluster_that_is_catching_up_is_trained_later(fleet, sync):
    fleet.overrides += [*sync, "fabric.heartbeat_timeout=12 s"]
    aws, gcp = start(fleet, stall_after=14)
    gcp.wait_for_step(14)
    until(lambda: gcp.events("uploaded"), RUN_S, lambda: gcp.output)
    gcp.kill()
    aws.control(stall_after=17)
    aws.wait_for_step(17)
    replacement = fleet.join("gcp", SLOW_CATCH_UP="1")
    until(lambda: replacement.phase >= PHASES.index("building the model"), RUN_S, lambda: replacement.output)
    aws.control(stall_after=None, idle_s=scale_wait(1.0))
    until(lambda: read_records(replacement.home), RUN_S, lambda: replacement.output)
    aws.control(idle_s=0.0)
    finish(aws, replacement)
    kinds = [record["kind"] for record in read_records(replacement.home)]
    assert kinds.index("offer") < kinds.index("step"), "the cluster passed over a step before it trained"
    assert_every_example_once(fleet)


@pytest.mark.parametrize("restarted", [("aws", "gcp"), ("aws",)], ids=["all", "one"])
def test_a_checkpoint_with_an_update_in_flight_resumes_with_any_clusters(fleet, restarted):
    fleet.overrides += [*OVERLAPPED, "fabric.heartbeat_timeout=12 s"]
    machines = start(fleet, stall_after=14)
    for machine in machines:
        machine.wait_for_step(14)
    until(lambda: all(machine.events("uploaded") for machine in machines), RUN_S, lambda: machines[0].output)
    for machine in machines:
        machine.kill()
    overrides = (f"fabric.min_clusters_to_start={len(restarted)}", "fabric.start_timeout=1 s")
    machines = [fleet.join(name, *overrides) for name in restarted]
    finish(*machines)
    assert machines[0].events("resumed")[0]["step"] == 10
    assert_every_example_once(fleet)


def test_cluster_with_nan_gradients_is_dropped_and_the_survivor_trains_its_examples(fleet):
    aws, gcp = (fleet.join(name, FAULT="gradients gcp 5") for name in fleet.clusters)
    assert gcp.wait() == 2, gcp.output
    finish(aws)
    assert named(aws, SYNC_POISONED) == [(10, "gcp"), (20, "gcp"), (30, "gcp")]
    assert named(aws, DROPPED) == [(30, "gcp")]
    for machine in (aws, gcp):
        assert "cluster gcp is dropped after step 30" in machine.join.output
    assert not aws.events("sync_failed")
    assert not aws.events("untrained")
    assert any("Cluster gcp was dropped" in warning for warning in check_result(fleet, aws)["warnings"])
    assert_every_example_once(fleet)


def test_a_cluster_that_dies_between_the_trunk_and_the_experts_is_merged_into_neither(fleet):
    aws, gcp = (fleet.join(name, FAULT="between gcp 20") for name in fleet.clusters)
    finish(aws, gcp)  # The restarted cluster may still be uploading its logs when the survivor has ended.
    assert (gcp.home / "fault.injected").exists()
    assert_every_example_once(fleet)


def test_the_survivor_takes_over_only_the_shared_part_of_a_mixture(fleet):
    """Each cluster also has examples of its own, which make up a third of its batches."""
    recipe = yaml.safe_load(fleet.recipe.read_text())
    own = {}
    for number, name in enumerate(fleet.clusters, 1):
        own[name] = range(1000 * number, 1000 * number + 60)
        path = fleet.home / f"{name}.jsonl"
        write_examples(path, 63, first=own[name].start)
        recipe["data"]["domains"][name] = {"source": "files", "files": {name: str(path)}, "weight": 0}
    write_examples(fleet.data, 253)
    recipe["data"]["mixture"] = {name: {"train": 2, name: 1} for name in fleet.clusters}
    fleet.recipe.write_text(yaml.safe_dump(recipe))
    aws, gcp = start(fleet, "fabric.heartbeat_timeout=12 s", stall_after=14)
    gcp.wait_for_step(14)
    gcp.kill()
    aws.control(stall_after=None)
    finish(aws)
    counts = fleet.examples_in(fleet.exported_weights())
    missed = set(own["gcp"]) - set(counts)
    assert counts == dict.fromkeys({*range(240), *own["aws"], *own["gcp"]} - missed, 1)
    assert len(missed) in (46, 47), "gcp has merged 10 steps of 4 examples"
    assert aws.events("untrained")[-1]["fields"] == {"samples": len(missed)}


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


def launch_script(home, name, fault="", **sections):
    save_base(home / "base")
    config = {
        "name": "run",
        "out": str(home),
        "topology": topology_of((1, 1)).to_dict(),
        "fabric": {"min_clusters": 1, **limits(heartbeat=2)},
        "placement": {"policy": "replicated"},
        "experts": {"exchange": "local"},
        **sections,
    }
    (home / "fleet.yaml").write_text(json.dumps(config))
    script = Path(__file__).with_name(name)
    with no_leaked_processes(home):
        command = Command(home, "moe-fragment", "launch", "fleet.yaml", "--script", script, FAULT=fault)
        assert command.wait() == 0, command.output


@pytest.mark.parametrize("fault", ["kill 14", "kill 29", "weight 10", "gradients 10"])
def test_an_asynchronous_run_trains_each_example_once(tmp_path, fault):
    """Bob is the slower cluster, so ada may already be waiting for the final sync."""
    sync = {"strategy": "decoupled", "every": 4, "fragments": 1, "outer": {"momentum": 0}}
    launch_script(tmp_path, "tally_script.py", fault, sync=sync)
    tally_CE = torch.load(tmp_path / "ada.pt")
    assert tally_CE.max() < 1
    assert tally_CE[0].count_nonzero() > tally_script.EXAMPLES // 2
    assert tally_CE[1].any()
    assert tally_CE.count_nonzero(0).tolist() == [1] * tally_script.EXAMPLES


def test_a_trainer_finishes_its_epoch_without_a_lost_cluster(tmp_path):
    launch_script(tmp_path, "epoch_script.py")
    ada, bob = (
        [*map(json.loads, (tmp_path / f"{name}.jsonl").read_text().splitlines())] for name in ("ada", "bob")
    )
    examples = [example for row in (*ada, *bob) for example in row["examples"]]
    assert len(bob) >= FATAL_STEP
    assert len(ada) > EXAMPLES // 4
    assert sorted(examples) == [*range(EXAMPLES)]
    assert ada[-1]["epoch"] == 1
    assert [row["rate"] for row in ada] == sorted((row["rate"] for row in ada), reverse=True)
    assert ada[-1]["rate"] == pytest.approx(1e-3), "the last step of the linear schedule"
