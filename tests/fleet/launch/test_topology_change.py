"""Running fleets take a new topology when the user edits the recipe and repeats `launch` or `join`."""

from __future__ import annotations

import contextlib
import signal
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
import yaml

from moe_fragment.observe import RunLog
from moe_fragment.run_directory import saved_steps
from tests.backups import latest_backup
from tests.fleet.commands import Command, address_of, no_leaked_processes
from tests.fleet.launch.test_launch import losses
from tests.fleet.recovery.test_cluster_loss import events
from tests.fleet.recovery.test_join import join, wait
from tests.fleet.recovery.test_topology_change import together
from tests.fleet.servers import SshServer, setup, ssh_server  # noqa: F401 (fixture)
from tests.patience import limits
from tests.train.runs import recipe_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
TIMEOUTS = limits(heartbeat=5, exchange=20, quorum=60, join=120)
TWO, THREE, LAST = ("ada", "bob"), ("ada", "bob", "cyd"), ("bob", "cyd")


@pytest.fixture
def home(tmp_path: Path) -> Iterator[Path]:
    with contextlib.ExitStack() as stack:
        for directory in (tmp_path, *(tmp_path / "sites" / name for name in THREE)):
            directory.mkdir(parents=True, exist_ok=True)
            stack.enter_context(no_leaked_processes(directory))
        yield tmp_path


@pytest.fixture
def address(home: Path) -> Iterator[str]:
    """Run a standalone coordinator that was started for two clusters."""
    words = ("--clusters", 2, "--heartbeat-timeout", TIMEOUTS["heartbeat_timeout"], "--json")
    coordinator = Command(home, "moe-fragment", "coordinator", *words)
    yield address_of(coordinator)
    coordinator.process.terminate()


def edit(home: Path, names: Sequence[str], *, by_ssh: bool = False, **sections: Any) -> Path:
    """Write the recipe with these clusters. Each runs in its own directory below `sites`."""
    sections = {"placement": {"policy": "even", "table": None}, "fabric": TIMEOUTS, **sections}
    recipe = recipe_for(
        home, steps=100_000, global_batch_size=6, shares=None, eval_every=0, sections=sections
    )
    clusters: list[dict[str, Any]] = []
    for name in names:
        start = {"directory": str(home / "sites" / name), "python": sys.executable, "setup": setup()}
        hosts = {"hosts": [{"host": "127.0.0.1", "slots": 1}], "start": {**start, "ssh": name}}
        clusters.append({"name": name, **(hosts if by_ssh else {"processes": 1})})
    links = [{"between": "all", "bandwidth": "1 Gbit/s", "rtt": "1 ms"}]
    path = home / "recipe.yaml"
    path.write_text(yaml.safe_dump(recipe | {"out": ".", "topology": {"clusters": clusters, "links": links}}))
    return path


def steps(home: Path, name: str) -> int:
    """Return how many steps a cluster has logged, including any that were rolled back."""
    return len(losses(home / "sites" / name, "run").get(name, []))


def check_whole_run(home: Path, last: int) -> RunLog:
    """Check that each step was trained once with the full batch, and that the commands read the whole run."""
    run = together(home)
    log = RunLog(run)
    assert [names for _, names in log.cluster_lists] == [TWO, THREE, LAST]
    assert steps(home, "bob") == last
    summary = log.summary()
    assert (summary["steps"], summary["tokens"], summary["warnings"]) == (last, last * 6 * 16, [])
    for words in (
        ("export", run, "--out", home / "model"),
        ("report", run, "--html", home / "report.html"),
        ("diagnose", run),
    ):
        command = Command(home, "moe-fragment", *words)
        assert command.wait() == 0, command.output
        assert words[0] != "export" or f"step {last}" in command.output
    return log


def test_join_grows_and_shrinks_a_running_diloco_fleet(home: Path, address: str) -> None:
    sections: dict[str, Any] = {
        "sync": {"strategy": "diloco", "every": 7},
        "experts": {"exchange": "replicas"},
    }
    recipe = edit(home, TWO, **sections)

    def start(names: Sequence[str], *overrides: str) -> list[Command]:
        return [join(home / "sites" / name, recipe, name, address, *overrides) for name in names]

    first = start(TWO)
    wait(lambda: steps(home, "bob") > 8, *first)
    edit(home, THREE, **sections)
    (cyd,) = start(["cyd"])
    wait(lambda: "a fleet with the clusters ada, bob is running" in cyd.output, cyd, *first)
    second = [cyd, *start(TWO)]
    wait(lambda: steps(home, "cyd") > 8, *second)

    edit(home, LAST, **sections)
    (request,) = start(["bob"])
    for command in (*first, *second):
        assert command.wait() == 0, command.output
    request.process.terminate()  # only to set the run's length, which was unknown until now
    request.wait()
    last = cyd.json["step"] + 3
    for command in start(LAST, f"train.steps={last}"):
        assert command.wait() == 0, command.output
    assert all(step % 7 == 0 for step, _ in check_whole_run(home, last).cluster_lists)


def test_launch_grows_a_running_fleet_and_shrinks_a_stopped_one(home: Path, ssh_server: SshServer) -> None:  # noqa: F811
    def launch(names: Sequence[str], *words: str) -> Command:
        return Command(
            home, "moe-fragment", "launch", edit(home, names, by_ssh=True), *words, PATH=ssh_server.path
        )

    first = launch(TWO)
    wait(lambda: steps(home, "bob") > 2, first)
    second = launch(THREE)
    wait(lambda: len(losses(home, "run").get("cyd", [])) > 8, second)
    assert first.wait() == 0, first.output
    assert "with a new topology, so this launcher has stopped" in first.output
    second.process.terminate()
    assert second.wait() == 130, second.output

    last = saved_steps(together(home) / "bob")[-1] + 3
    third = launch(LAST, f"train.steps={last}", "--json")
    assert third.wait() == 0, third.output
    assert third.json["tokens"] == check_whole_run(home, last).summary()["tokens"]
    place = Command(home, "moe-fragment", "place", home / "run")
    assert place.wait() == 0, place.output


def test_a_waiting_fleet_replaces_a_dead_cluster_from_its_backup(home: Path, address: str) -> None:
    sections: dict[str, Any] = {
        "fabric": {**TIMEOUTS, "backup_bandwidth_fraction": 1.0},
        "experts": {"on_cluster_loss": "wait"},
        "train": {"checkpoint_every": 10},
    }
    recipe, site = edit(home, TWO, **sections), home / "sites" / "bob"
    ada, bob = (join(home / "sites" / name, recipe, name, address) for name in TWO)
    wait(lambda: latest_backup(site / "run" / "bob", "ada"), ada, bob)
    ada.process.kill()
    wait(lambda: events(site, "run", "waiting"), bob)
    step = saved_steps(site / "run" / "bob")[-1]
    edit(home, LAST, **sections)
    overrides = (f"train.steps={step + 3}", "placement.retire_from_backup=[ada]")
    bob.process.send_signal(signal.SIGSTOP)  # It has yet to learn why its ranks stop.
    try:
        successors = [join(home / "sites" / name, recipe, name, address, *overrides) for name in LAST]
        wait(lambda: "waiting for the previous `join`" in successors[0].output, *successors)
    finally:
        bob.process.send_signal(signal.SIGCONT)
    for command in [*successors, bob]:
        assert command.wait() == 0, command.output
    assert bob.json["step"] == step
    assert RunLog(together(home)).cluster_lists == [(0, TWO), (step, LAST)]
    assert steps(home, "bob") == step + 3
