"""One command starts clusters on other machines: by ssh, and through a Slurm scheduler."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from moe_fragment.export import open_checkpoints
from moe_fragment.run_directory import saved_steps
from moe_fragment.runtime.process_group import free_port
from tests.fleet.commands import Command, no_leaked_processes, processes_in
from tests.fleet.launch.test_launch import losses, write
from tests.fleet.recovery.test_cluster_loss import events, signal_cluster, wait_for
from tests.fleet.servers import (  # noqa: F401 (fixtures)
    SlurmServer,
    SshServer,
    can_isolate,
    separate_site,
    setup,
    slurm,
    ssh_server,
)

STEPS = 6
REMOTE_ADDRESS = "127.0.0.7"
"""The address of the simulated remote host."""


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory, ssh_server: SshServer) -> Iterator[Path]:  # noqa: F811
    """Provide the launch directory. Remote clusters work in the separate directory `there`."""
    home = tmp_path_factory.mktemp("across")
    (home / "there").mkdir()
    separate_site(ssh_server.hosts, home)
    with no_leaked_processes(home), no_leaked_processes(home / "there"):
        yield home


@pytest.fixture(scope="module")
def local(home: Path) -> dict[str, list[float]]:
    """Return the reference losses of an entirely local fleet."""
    command = Command(home, "moe-fragment", "launch", recipe(home, "local", None), "--json")
    assert command.wait() == 0, command.output
    return losses(home, "local")


def recipe(home: Path, name: str, elsewhere: dict[str, Any] | None, **train: Any) -> Path:
    """Write a recipe with a local cluster `ada` and a cluster `bob` whose host settings are `elsewhere`."""
    path = write(home, name, sizes=(1, 1), **{"steps": STEPS, "checkpoint_every": 0, **train})
    form = yaml.safe_load(path.read_text())
    form["out"] = "."
    if elsewhere is not None:
        bob = form["topology"]["clusters"][1]
        del bob["processes"]
        bob.update(elsewhere)
    path.write_text(yaml.safe_dump(form))
    return path


def by_ssh(home: Path) -> dict[str, Any]:
    start = {
        "directory": str(home / "there"),
        "python": sys.executable,
        "setup": f"{setup()}\nprintf ready # no newline\n",
    }
    return {"hosts": [{"host": "oregon", "slots": 1}], "start": start}


def by_slurm(home: Path, slurm: SlurmServer, nodes: int) -> dict[str, Any]:  # noqa: F811
    separate_site(slurm.hosts, home)
    start = {"directory": str(home / "there"), "slurm": {"nodes": nodes}, "setup": setup()}
    return {"processes": nodes, "start": start}


def test_simulated_hosts_are_isolated(home: Path, ssh_server: SshServer) -> None:  # noqa: F811
    """This must also hold for warm processes, which a server outside the hosts forks."""
    if not can_isolate():
        pytest.skip("this machine does not allow PID namespaces")
    file, namespaces = recipe(home, "private", None), {os.readlink("/proc/self/ns/pid")}
    script = f"readlink /proc/self/ns/pid; {setup()}; {sys.executable} -m moe_fragment.cli join {file} ada"
    for host in ("oregon-1", "oregon-2"):
        command = Command(home, "/usr/bin/env", "ssh", host, script, PATH=ssh_server.path)
        assert command.wait() == 2
        assert f"{file}: no such" in command.output
        namespaces.add(command.out.read_text().strip())
    assert len(namespaces) == 3


@pytest.mark.timeout(180)
def test_ssh_cluster_matches_local_and_results_are_collected(
    home: Path,
    local: dict[str, list[float]],
    ssh_server: SshServer,  # noqa: F811
) -> None:
    file = recipe(home, "far", by_ssh(home))
    command = Command(home, "moe-fragment", "launch", file, "--json", PATH=ssh_server.path)
    assert command.wait() == 0, command.output
    assert losses(home, "far") == local == losses(home / "there", "far") | {"ada": local["ada"]}
    assert not saved_steps(home / "far" / "bob")

    sent = []
    for _ in range(2):
        command = Command(home, "moe-fragment", "collect", file, "--json", PATH=ssh_server.path)
        assert command.wait() == 0, command.output
        assert (command.json["step"], command.json["clusters"]) == (STEPS, ["bob"])
        sent.append(command.json["bytes"])
        ours, theirs = (
            {path.name: path.read_bytes() for path in (top / "far" / "bob" / "checkpoints").rglob("*.*")}
            for top in (home, home / "there")
        )
        assert ours == theirs
    assert sent[1] < 10_000 < sent[0], "what is here is not sent again"


@pytest.mark.timeout(180)
def test_export_collects_what_it_lacks(home: Path, ssh_server: SshServer) -> None:  # noqa: F811
    file = recipe(home, "uncollected", by_ssh(home))

    def run(*words: object) -> Command:
        command = Command(home, "moe-fragment", *words, "--json", PATH=ssh_server.path)
        assert command.wait() == 0, command.output
        return command

    for steps in (STEPS, STEPS + 2):
        run("launch", file, f"train.steps={steps}")
        assert run("export", "uncollected", "--out", f"model-{steps}").json["step"] == steps
    with ssh_server.unreachable():
        assert run("export", "uncollected", "--out", "model-again").json["step"] == STEPS + 2


@pytest.mark.timeout(180)
def test_the_best_step_is_collected_with_the_last(home: Path, ssh_server: SshServer) -> None:  # noqa: F811
    """The learning rate keeps rising past its useful range, so the loss is lowest in the first steps."""
    options = {"eval_every": 1, "checkpoint_every": 100, "learning_rate": 3.0, "warmup_steps": 29}
    file = recipe(home, "overshot", by_ssh(home), early_stopping_patience=2, steps=30, **options)
    for action in ("launch", "collect"):
        command = Command(home, "moe-fragment", action, file, "--json", PATH=ssh_server.path)
        assert command.wait() == 0, command.output
    best = open_checkpoints(home / "overshot", "best")["bob"].manifest.step
    assert saved_steps(home / "overshot" / "bob") == [best, command.json["step"]]


@pytest.mark.timeout(180)
def test_broken_ssh_connection_counts_as_cluster_loss(home: Path, ssh_server: SshServer) -> None:  # noqa: F811
    """The cluster rejoins, even if it hosts the coordinator. Ctrl-C then saves the same step on both clusters."""
    file = recipe(home, "dropped", {**by_ssh(home), "address": REMOTE_ADDRESS}, steps=100_000, eval_every=0)
    form = yaml.safe_load(file.read_text())
    form["topology"]["coordinator"] = f"{REMOTE_ADDRESS}:{free_port()}"
    file.write_text(yaml.safe_dump(form))
    command = Command(home, "moe-fragment", "launch", file, PATH=ssh_server.path)
    wait_for(command, lambda: len(losses(home, "dropped").get("bob", [])) > 3)
    ssh_server.hang_up()
    wait_for(command, lambda: events(home, "dropped", "joined"))
    before = len(losses(home, "dropped")["bob"])
    wait_for(command, lambda: len(losses(home, "dropped")["bob"]) > before + 2)
    command.process.send_signal(signal.SIGINT)
    assert command.wait() == 130, command.output
    assert "cluster bob restarts in 1 s: the connection to oregon is gone" in command.output
    assert "the coordinator ended with code 1: the connection to oregon is gone" in command.output
    last = saved_steps(home / "dropped" / "ada")[-1]  # one earlier if bob rejoined without having saved
    assert saved_steps(home / "there" / "dropped" / "bob")[-1] == last
    assert not processes_in(home / "there")


@pytest.mark.timeout(180)
def test_two_ssh_hosts_match_two_local_ranks(
    home: Path,
    local: dict[str, list[float]],
    ssh_server: SshServer,  # noqa: F811
) -> None:
    """The cluster's first host starts the ranks on both hosts."""
    bob = by_ssh(home)
    bob["hosts"] = [{"host": name, "slots": 1} for name in ("oregon-1", "oregon-2")]
    bob["start"]["setup"] += f"export PATH={ssh_server.path}"
    file = recipe(home, "two", {**bob, "inner_network": "lo"})
    command = Command(home, "moe-fragment", "launch", file, "--json", PATH=ssh_server.path)
    assert command.wait() == 0, command.output
    assert losses(home, "two")["bob"] == pytest.approx(local["bob"], rel=1e-4)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_slurm_runs_a_cluster_on_nodes_with_separate_process_ids(
    home: Path,
    local: dict[str, list[float]],
    slurm: SlurmServer,  # noqa: F811
) -> None:
    file = recipe(home, "queued", by_slurm(home, slurm, 2))
    command = Command(home, *slurm.prefix, "moe-fragment", "launch", file, "--json")
    assert command.wait() == 0, command.output
    assert losses(home, "queued")["bob"] == pytest.approx(local["bob"], rel=1e-4)


@pytest.mark.timeout(180)
def test_slurm_resubmits_a_preempted_cluster(home: Path, slurm: SlurmServer) -> None:  # noqa: F811
    file = recipe(home, "again", by_slurm(home, slurm, 1), steps=100_000, eval_every=0)
    command = Command(home, *slurm.prefix, "moe-fragment", "launch", file)
    wait_for(
        command, lambda: len(losses(home, "again").get("bob", [])) > 50
    )  # its supervisor has seen progress
    slurm.run("scancel", "--batch", "--signal=TERM", "--name=again-bob")
    wait_for(command, lambda: events(home, "again", "joined"))
    command.process.send_signal(signal.SIGINT)
    assert command.wait() == 130, command.output
    assert events(home, "again", "left")


@pytest.mark.timeout(300)
def test_preempted_multi_node_job_saves_and_leaves(home: Path, slurm: SlurmServer) -> None:  # noqa: F811
    """Processes start cold, so that Slurm's signal reaches all of them."""
    bob = {**by_slurm(home, slurm, 2), "grace_period": "5 min"}
    bob["start"]["setup"] += "; unset TESTS_WARM_SERVER"
    file = recipe(home, "evicted", bob, steps=100_000, eval_every=0)
    command = Command(home, *slurm.prefix, "moe-fragment", "launch", file)
    wait_for(command, lambda: losses(home, "evicted").get("bob"))
    slurm.preempt()
    wait_for(command, lambda: slurm.run("squeue", "--noheader", "--name=evicted-bob", "--states=PENDING"))
    command.process.send_signal(signal.SIGINT)
    assert command.wait() == 130, command.output
    assert saved_steps(home / "there" / "evicted" / "bob") == [len(losses(home, "evicted")["bob"])]
    assert events(home, "evicted", "left")
    assert "restarts" not in command.output
    assert not slurm.run("squeue", "--noheader", "--name=evicted-bob")


@pytest.mark.timeout(180)
@pytest.mark.parametrize("name", ["killed-here", "killed-there"])
def test_ctrl_c_during_a_restart_saves_the_survivor(home: Path, ssh_server: SshServer, name: str) -> None:  # noqa: F811
    is_remote = name == "killed-there"
    site = home / "there" if is_remote else home
    file = recipe(home, name, by_ssh(home) if is_remote else None, steps=100_000, eval_every=0)
    form = yaml.safe_load(file.read_text())
    form["topology"]["clusters"][1]["grace_period"] = "1 h"
    file.write_text(yaml.safe_dump(form))
    command = Command(home, "moe-fragment", "launch", file, PATH=ssh_server.path)
    wait_for(command, lambda: len(losses(home, name).get("bob", [])) > 3)
    signal_cluster(site, "bob", signal.SIGKILL)
    log = site / name / "bob" / "launcher.log"
    wait_for(command, lambda: log.read_text().count("--world_info") > 1)
    command.process.send_signal(signal.SIGINT)
    assert command.wait() == 130, command.output
    assert saved_steps(home / name / "ada")[-1] == len(losses(home, name)["ada"])
    assert not processes_in(site)
