"""Frozen replicas when a cluster is really killed. Unless a test uses `launch`, each site has its own directory."""

import contextlib
import json
import os
import signal

import psutil
import pytest
import torch
import yaml

from benchmarks.train.saved_batch import next_sequences
from moe_fragment.checkpoint.format import Checkpoint
from moe_fragment.data.batch import IGNORED
from moe_fragment.data.mixture import ClusterData
from moe_fragment.models.loss import Batch, micro_batch_losses
from moe_fragment.run_directory import checkpoint_path, saved_steps
from moe_fragment.train.model_builder import build_model
from tests.backups import latest_backup
from tests.fleet.commands import (
    Command,
    address_of,
    no_leaked_processes,
    processes_in,
    start_cluster,
    start_single_rank,
    until,
)
from tests.fleet.finetuning import finetune_recipe, save_base
from tests.fleet.parity.test_replicas import DILOCO, replica_recipe
from tests.fleet.recovery.test_cluster_loss import events, signal_cluster, wait_for
from tests.fleet.recovery.test_lora_recovery import launch
from tests.fleet.replica_reference import simulate_replicas
from tests.fleet.train.test_dpo import dpo_recipe
from tests.patience import limits
from tests.train.runs import load, losses_of, recipe_for

pytestmark = pytest.mark.timeout(400)
slow = pytest.mark.slow
ENDLESS = {
    "steps": 100_000,
    "checkpoint_every": 5,
    "keep_checkpoints": 1000,
    "shares": None,
    "global_batch_size": 6,
}
EXACT = {"replica_quantization": "none"}
THIRDS = {"table": {"ada": [0, 5], "bob": [1, 3, 4], "cyd": [2]}}
TRAINER_WITHOUT_FREE_MEMORY = """
import runpy, psutil

memory = psutil.virtual_memory()._replace(available=1000)
psutil.virtual_memory = lambda: memory
runpy.run_module("moe_fragment.train", run_name="__main__")
"""


@pytest.fixture
def home(tmp_path):
    with no_leaked_processes(tmp_path):
        yield tmp_path
        for process in processes_in(tmp_path):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()


class Sites:
    """Clusters that are started one by one and never restarted automatically."""

    def __init__(self, home, recipe, **options):
        self.options = options
        recipe["fabric"] = {
            **limits(heartbeat=10, exchange=60, quorum=120, join=600),
            **recipe.get("fabric", {}),
        }
        self.home, self.recipe, self.config, self.commands = home, recipe, load(recipe), {}
        self.names = self.config.fleet().names
        self.address = address_of(
            Command(home, "moe-fragment", "coordinator", "--clusters", len(self.names), "--json")
        )
        for name in self.names:
            self.start(name)

    def start(self, name):
        path, size = self.home / f"{name}.yaml", self.config.fleet().sizes[self.names.index(name)]
        path.write_text(yaml.safe_dump({**self.recipe, "out": str(self.home / name)}))
        if size == 1:
            self.commands[name] = start_single_rank(self.home, path, name, self.address, **self.options)
        else:
            self.commands[name] = start_cluster(self.home, path, name, size, self.address)

    def kill(self, name):
        command = self.commands.pop(name)
        os.killpg(command.process.pid, signal.SIGKILL)
        command.wait()

    def wait(self, ready):
        def output():
            return "\n".join(command.output[-3000:] for command in self.commands.values())

        def check():
            assert all(command.process.poll() is None for command in self.commands.values()), output()
            return ready()

        return until(check, 90.0, output)

    def directory(self, name):
        return self.home / name / "run" / name

    def rows(self, name):
        path = self.directory(name) / "metrics.jsonl"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return {row["step"]: row for row in map(json.loads, lines) if "loss" in row}

    def train(self, name, steps):
        """Wait until the cluster has read data in this many further steps, and return the metrics of the last."""
        first = max(self.rows(name), default=0)
        return self.wait(
            lambda: [row for at, row in self.rows(name).items() if at > first and row["tokens"]][steps - 1 :]
        )[0]

    def event(self, name, kind, index=0):
        return self.wait(lambda: events(self.home / name, "run", kind)[index:])[0]


def assert_trains_the_complete_model(sites, backup):
    """Compare a step of the outage with one process that has the survivors' weights and the replicas' source."""
    survivors = [*sites.commands]
    step = min(sites.train(name, 8)["step"] - 1 for name in survivors) // 5 * 5
    sites.wait(lambda: all(step in saved_steps(sites.directory(name)) for name in survivors))
    saved = [Checkpoint(checkpoint_path(sites.directory(name), step)) for name in survivors]
    data = [ClusterData(sites.config.data, sites.names, sites.names.index(name)) for name in survivors]
    model = build_model(sites.config.model, data[0].tokenizer).train()
    parameters, trained, tokens = dict(model.named_parameters()), set(), 0

    def part(name, field):
        stack, _, expert = name.partition("#")
        return getattr(parameters[stack], field)[int(expert) if expert else ...].view(-1)

    for checkpoint in filter(None, [backup, *saved]):
        for name, size in checkpoint.manifest.sizes.items():
            part(name, "data").copy_(checkpoint.read("weight", name, 0, size))
    for checkpoint, own in zip(saved, data, strict=True):
        row = sites.rows(own.cluster)[step + 1]
        losses = micro_batch_losses(model, Batch.of(next_sequences(own, checkpoint.manifest), 0))
        losses.total.backward()
        assert row["loss"] == pytest.approx(float(losses.cross_entropy) / losses.tokens, abs=1e-5)
        assert (row["absent"], row["failover_replicas"], row["dropped_pairs"]) == (["bob"], 6, 0)
        trained, tokens = trained | checkpoint.manifest.sizes.keys(), tokens + losses.tokens
    assert row["grad_norm"] == pytest.approx(
        float(torch.cat([part(name, "grad") for name in trained]).norm()) / tokens, rel=1e-4
    )


def test_survivor_falls_back_to_the_pretrained_experts_and_drops_them_on_return(home):
    base = save_base(home / "base")
    sites = Sites(home, finetune_recipe(home, base, {}, sizes=(1, 1), sections={"experts": EXACT}, **ENDLESS))
    sites.train("bob", 7)
    sites.kill("bob")
    assert "on ada, with the pretrained weights" in sites.event("ada", "replicas")["message"]
    assert_trains_the_complete_model(sites, None)
    sites.start("bob")
    assert "replicas are dropped" in sites.event("ada", "replicas", 1)["message"]
    row = sites.train("ada", 2)
    assert row["remote_pairs"] > 0
    assert not {"replica_bytes", "failover_replicas", "absent"} & row.keys()


@slow
@pytest.mark.parametrize(
    ("options", "experts"),
    [
        ({"overlap": "auto", "gradient_accumulation_steps": 2, "global_batch_size": 16}, {}),
        ({"zero": "zero3-fp32"}, {"exchange": "weights"}),
    ],
    ids=["overlapped", "zero3-weight-gather"],
)
def test_backup_partner_serves_the_whole_fleet(home, options, experts):
    sections = {"experts": EXACT | experts, "placement": THIRDS, "fabric": {"backup_bandwidth_fraction": 1.0}}
    sites = Sites(
        home, recipe_for(home, sizes=(2, 1, 1), model="qwen3", sections=sections, **ENDLESS | options)
    )
    sites.wait(lambda: latest_backup(sites.directory("ada"), "bob"))
    sites.train("bob", 1)
    sites.kill("bob")
    message = sites.event("cyd", "replicas")["message"]
    assert "on ada, with the weights of step" in message
    assert_trains_the_complete_model(
        sites, Checkpoint(checkpoint_path(sites.directory("bob"), int(message.split()[-1])))
    )


@slow
@torch.no_grad()
def test_dpo_reference_keeps_the_initial_experts_of_a_lost_cluster(home):
    sections = {"experts": EXACT, "fabric": {"backup_bandwidth_fraction": 1.0}}
    sites = Sites(
        home, dpo_recipe(home, save_base(home / "base"), "full", sizes=(1, 1), sections=sections, **ENDLESS)
    )
    sites.wait(lambda: latest_backup(sites.directory("ada"), "bob"))
    sites.kill("bob")
    backup_step = int(sites.event("ada", "replicas")["message"].split()[-1])
    step = (sites.train("ada", 8)["step"] - 1) // 5 * 5
    sites.wait(lambda: step in saved_steps(sites.directory("ada")))
    sites.kill("ada")
    backup = Checkpoint(checkpoint_path(sites.directory("bob"), backup_step))
    saved = Checkpoint(checkpoint_path(sites.directory("ada"), step))
    data = ClusterData(sites.config.data, sites.names, 0)
    batch = data.collate(next_sequences(data, saved.manifest))
    model = build_model(sites.config.model, data.tokenizer)

    def chosen_log_probs():
        logits = model(batch.input_ids).logits
        losses = torch.nn.functional.cross_entropy(
            logits.mT, batch.labels, ignore_index=IGNORED, reduction="none"
        )
        return -losses.sum(1)[::2]

    reference = chosen_log_probs()
    for checkpoint in (backup, saved):
        for name, size in checkpoint.manifest.sizes.items():
            stack, _, expert = name.partition("#")
            weight = model.get_parameter(stack)[int(expert) if expert else ...]
            weight.view(-1).copy_(checkpoint.read("weight", name, 0, size))
    reward = sites.config.train.dpo_beta * (chosen_log_probs() - reference).mean()
    assert sites.rows("ada")[step + 1]["metric_chosen_reward"] == pytest.approx(float(reward), abs=1e-5)


def assert_saves_and_waits(sites, reason):
    sites.train("bob", 7)
    sites.wait(lambda: all(saved_steps(sites.directory(name)) for name in ("ada", "bob")))
    sites.kill("bob")
    waiting = sites.event("ada", "waiting")
    assert f"waiting for cluster bob, because {reason}" in waiting["message"]
    assert saved_steps(sites.directory("ada"))[-1] == waiting["step"]
    sites.start("bob")
    assert sites.event("ada", "joined")["step"] == waiting["step"]
    sites.train("bob", 3)
    assert not any(row.get("absent") for row in sites.rows("ada").values())


@slow
def test_survivor_saves_and_waits_without_a_source(home):
    sites = Sites(home, recipe_for(home, sizes=(1, 1), **ENDLESS))
    assert_saves_and_waits(sites, "no remaining cluster has a backup or checkpoint of cluster bob")


@slow
def test_survivor_saves_and_waits_if_replicas_do_not_fit(home):
    (script := home / "trainer.py").write_text(TRAINER_WITHOUT_FREE_MEMORY)
    recipe = finetune_recipe(home, save_base(home / "base"), {}, sizes=(1, 1), **ENDLESS)
    assert_saves_and_waits(
        Sites(home, recipe, program=(script,)),
        "frozen replicas of 3 lost experts per layer do not fit in the free device memory of cluster ada",
    )


@slow
def test_masking_is_an_explicit_choice_with_a_warning(home):
    sections = {"experts": {"on_cluster_loss": "mask"}}
    sites = Sites(
        home, finetune_recipe(home, save_base(home / "base"), sizes=(1, 1), sections=sections, **ENDLESS)
    )
    sites.train("bob", 2)
    sites.kill("bob")
    assert "from 2.50 to 4.20" in sites.event("ada", "masked")["message"]
    assert sites.train("ada", 2)["dropped_pairs"] > 0


@slow
@pytest.mark.parametrize(
    "sync",
    [DILOCO, {"strategy": "decoupled", "every": 5}, {}],
    ids=["diloco", "asynchronous", "all-reduce"],
)
def test_replica_exchange_survives_two_lost_clusters(home, sync):
    """The first cluster to return gets the other one's experts from the survivor's replicas."""
    sites = Sites(
        home, replica_recipe(home, sync, sections={"placement": THIRDS}, sizes=(1, 1, 1), **ENDLESS)
    )
    for name in ("bob", "cyd"):
        sites.train(name, 12)
        sites.kill(name)
    sites.event("ada", "gone", 1)
    assert sites.train("ada", 2)["failover_replicas"] == 8
    for name, absent in (("bob", 2), ("cyd", None)):
        sites.start(name)
        sites.event(name, "healed")
        assert sites.train(name, 3).get("failover_replicas") == absent
    sites.wait(lambda: sites.train("cyd", 1)["replica_age"] <= 13)
    assert not any(row["dropped_pairs"] for name in sites.names for row in sites.rows(name).values())


@slow
def test_replica_exchange_through_an_object_store(home):
    recipe = replica_recipe(home, sizes=(1, 1), sections={"fabric": {"object_store": str(home / "store")}})
    command = launch(home, recipe)
    assert command.wait() == 0, command.output
    assert losses_of(home, recipe) == pytest.approx(simulate_replicas(recipe)[0], abs=1e-5)


@slow
def test_launch_ends_when_the_awaited_cluster_cannot_return(home):
    recipe = recipe_for(home, sizes=(1, 1), sections={"experts": {"on_cluster_loss": "wait"}}, **ENDLESS)
    command = launch(home, recipe)
    wait_for(command, lambda: saved_steps(home / "run" / "bob"))
    (home / "text.txt").unlink()
    signal_cluster(home, "bob", signal.SIGKILL)
    assert command.wait() == 1, command.output
    assert "text.txt" in command.output
    assert saved_steps(home / "run" / "ada")[-1] == events(home, "run", "waiting")[0]["step"]


@slow
def test_awaited_cluster_rejoins_without_a_restart_although_an_outer_step_was_in_flight(home):
    sections = {"experts": {"on_cluster_loss": "wait"}, "sync": {"strategy": "overlapped_local_sgd"}}
    command = launch(home, recipe_for(home, sizes=(1, 1), sections=sections, **ENDLESS))
    wait_for(command, lambda: saved_steps(home / "run" / "bob"))
    signal_cluster(home, "bob", signal.SIGKILL)
    wait_for(command, lambda: events(home, "run", "joined"))
    step = events(home, "run", "joined")[0]["step"]
    wait_for(command, lambda: saved_steps(home / "run" / "bob")[-1] > step + 2)
    assert not events(home, "run", "stopped")
    command.process.terminate()
    assert command.wait() == 130, command.output
