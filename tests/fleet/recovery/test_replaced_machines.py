"""Machines that are preempted one after the other, and replaced by machines with empty disks."""

import itertools
import shutil

import pytest
import torch

from moe_fragment.checkpoint.format import Checkpoint
from moe_fragment.coordination import SECRET
from moe_fragment.export import export
from moe_fragment.observe.expert_age import read_events
from moe_fragment.remote_storage.bucket import Bucket
from moe_fragment.run_directory import checkpoint_path
from moe_fragment.status import fleet_status
from tests.fleet.commands import Command, address_of, no_leaked_processes, processes_in
from tests.fleet.launch.test_launch import losses, write
from tests.fleet.recovery.test_join import join, wait
from tests.fleet.recovery.test_remote_storage import CONSTANT
from tests.patience import limits
from tests.remote_storage.disks import PASSWORD

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]
_machines = itertools.count()


@pytest.fixture
def home(tmp_path, monkeypatch):
    monkeypatch.setenv(SECRET, PASSWORD)
    with no_leaked_processes(tmp_path):
        yield tmp_path
        for process in processes_in(tmp_path):
            process.kill()


class Fleet:
    """Two clusters with pinned experts and their own coordinator."""

    def __init__(self, home, fabric=None, **train):
        self.home = home
        self.bucket = home / "store" / "run"
        fields = {
            "steps": 100_000,
            "checkpoint_every": 10,
            "eval_every": 0,
            "remote_storage": str(home / "store"),
        }
        fabric = {**limits(heartbeat=10, exchange=60, quorum=120, join=900), **(fabric or {})}
        self.recipe = write(home, "run", sizes=(1, 1), fabric=fabric, **CONSTANT, **(fields | train))
        self.address = address_of(Command(home, "moe-fragment", "coordinator", "--clusters", 2, "--json"))
        self.joins = {}
        self.disks = {}

    def start(self, *overrides, clusters=("ada", "bob")):
        for name in clusters:
            self.disks[name] = self.home / f"machine-{next(_machines)}"
            self.joins[name] = join(
                self.home, self.recipe, name, self.address, f"out={self.disks[name]}", *overrides
            )

    def events(self, name, kind):
        return [
            event for event in read_events(self.disks[name] / "run").get(name, ()) if event["kind"] == kind
        ]

    def train(self, name, steps):
        def count():
            return len(losses(self.disks[name], "run").get(name, ()))

        before = count()
        wait(lambda: count() >= before + steps, self.joins[name])

    def finish(self, name):
        assert self.joins[name].wait() == 0, self.joins[name].output
        return self.joins[name].json

    def preempt(self, name):
        self.joins[name].process.terminate()
        return self.finish(name)["step"]

    def checkpoint(self, name, step):
        return Checkpoint(checkpoint_path(self.disks[name] / "run" / name, step))


def assert_same_experts(actual, expected):
    experts = {name: size for name, size in expected.manifest.sizes.items() if "#" in name}
    assert experts
    for name, size in experts.items():
        assert torch.equal(actual.read("weight", name, 0, size), expected.read("weight", name, 0, size))


def test_two_preemptions_lose_no_step_and_the_run_finishes_without_a_cluster(home):
    fleet = Fleet(home)
    fleet.start()
    fleet.train("bob", 23)
    left = fleet.preempt("bob")
    experts = fleet.checkpoint("bob", left)
    fleet.train("ada", 40)
    last = fleet.preempt("ada")
    status = fleet_status(fleet.bucket)
    assert status["checkpoint"]["step"] == last
    assert status["restorable"][-1]["stale_experts"] == {"bob": left}

    settings = (f"train.steps={last + 300}", "train.checkpoint_every=0")
    fleet.start(*settings)
    wait(lambda: fleet.events("bob", "healed"), *fleet.joins.values())
    assert [event["step"] for event in fleet.events("ada", "resumed")] == [last]
    assert_same_experts(fleet.checkpoint("bob", last), experts)

    fleet.train("bob", 30)
    left = fleet.preempt("bob")
    assert fleet.finish("ada")["complete"]
    fleet.start(*settings, clusters=["bob"])
    assert fleet.finish("bob")["complete"]
    exported = export(fleet.bucket, home / "model")
    assert exported.step == fleet_status(fleet.bucket)["checkpoint"]["step"] == last + 300
    assert f"The experts of cluster bob are from step {left:,}, " in exported.warnings[-1]


def test_without_a_bucket_the_coordinator_says_that_the_run_has_finished(home):
    fleet = Fleet(home, remote_storage=None, steps=300, checkpoint_every=0)
    fleet.start()
    fleet.train("bob", 30)
    fleet.preempt("bob")
    assert fleet.finish("ada")["complete"]
    fleet.start(clusters=["bob"])
    assert fleet.finish("bob")["complete"]


@pytest.mark.parametrize("has_disk", [True, False])
def test_run_finishes_if_a_cluster_dies_during_its_last_upload(home, has_disk):
    fleet = Fleet(home, steps=40)
    fleet.start()
    assert all(fleet.finish(name)["complete"] for name in fleet.joins)
    bucket = Bucket(str(fleet.bucket))
    index = bucket.read_indexes()["bob"]
    shutil.rmtree(fleet.bucket / "clusters/bob/checkpoints" / index.checkpoints.pop().id)
    bucket.write_index(index.model_copy(update={"final_step": None}))

    fleet.start(*[f"out={fleet.disks['bob']}"] * has_disk, clusters=["bob"])
    assert fleet.finish("bob")["complete"]
    exported = export(fleet.bucket, home / "model")
    assert exported.step == 40
    assert bool(exported.warnings) is not has_disk


def test_second_fleet_under_a_live_name_is_refused(home):
    first = Fleet(home)
    first.start()
    wait(lambda: all(first.events(name, "uploaded") for name in first.joins), *first.joins.values())
    bucket = Bucket(str(first.bucket))
    attempts = [bucket.attempts(name) for name in first.joins]
    second = Fleet(home)
    second.start()
    for command in second.joins.values():
        assert command.wait() == 2, command.output
        assert "is in use by another fleet" in command.output
    assert [bucket.attempts(name) for name in first.joins] == attempts
    first.train("ada", 1)


def test_failover_takes_the_experts_from_the_bucket(home):
    fleet = Fleet(home, fabric={"failover_after": "1 s"}, checkpoint_every=0)
    fleet.start()
    fleet.train("bob", 30)
    left = fleet.preempt("bob")
    wait(lambda: fleet.events("ada", "healed"), fleet.joins["ada"])
    (healed,) = fleet.events("ada", "healed")
    assert_same_experts(fleet.checkpoint("ada", healed["step"]), fleet.checkpoint("bob", left))
    fleet.train("ada", 2)


def test_wait_for_a_lost_cluster_has_a_limit(home):
    fleet = Fleet(
        home,
        remote_storage=None,
        fabric={**limits(heartbeat=4, exchange=5, quorum=6, join=8), "load_timeout": "1 s"},
    )
    fleet.start("experts.on_cluster_loss=wait")
    fleet.train("bob", 30)
    fleet.preempt("bob")
    assert fleet.joins["ada"].wait() == 1
    assert "cluster bob has not returned within" in fleet.joins["ada"].output


def test_survivor_saves_without_waiting_for_the_next_interval(home):
    fleet = Fleet(home, checkpoint_every=50_000)
    fleet.start()
    fleet.train("bob", 3)
    left = fleet.preempt("bob")
    wait(lambda: fleet.events("ada", "uploaded"), fleet.joins["ada"])
    wait(lambda: (fleet_status(fleet.bucket)["checkpoint"] or {}).get("step") == left + 1, fleet.joins["ada"])
    fleet.preempt("ada")
