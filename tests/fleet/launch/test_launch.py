"""The three launch methods train identically, report failures clearly and leave no processes behind.

The fleet has 2 + 1 ranks. One fixture starts all complete runs concurrently, which also checks that runs on
one machine do not collide (pytorch#126510).
"""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from moe_fragment.observe import RunLog
from moe_fragment.placement import Placement
from moe_fragment.run_directory import is_final_checkpoint
from moe_fragment.runtime.process_group import free_port
from tests.fleet.commands import (
    PRETRAIN,
    RUN_S,
    Command,
    address_of,
    no_leaked_processes,
    processes_in,
    rank_pid,
    start_cluster,
    start_single_rank,
    until,
)
from tests.patience import limits, scale_wait
from tests.train.runs import DEEPSPEED, EVERYWHERE, recipe_for

STEPS = 6
LIMIT_S = 300.0
"""A timeout far longer than any test needs."""


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Provide the working directory of this module's runs, and check it for leaked processes at the end."""
    home = tmp_path_factory.mktemp("launch")
    with no_leaked_processes(home):
        yield home


@pytest.fixture(autouse=True)
def nothing_left(home: Path) -> Iterator[None]:
    """Check after every test that no process or shared memory has leaked."""
    yield
    until(lambda: not processes_in(home), 5.0, lambda: f"still there: {processes_in(home)}")
    logs = [*home.glob("*.out"), *home.glob("*/*/launcher.log")]
    ports = {
        port for log in logs for port in re.findall(r"--master_port=(\d+)", log.read_text(errors="replace"))
    }
    assert [name for name in os.listdir("/dev/shm") if ports & set(name.split("_"))] == []


def write(
    home: Path,
    name: str,
    *,
    sizes: tuple[int, ...] = (2, 1),
    fabric: Any = None,
    sections: dict[str, Any] | None = None,
    **train: Any,
) -> Path:
    """Write a recipe file in `home`."""
    fields = {"steps": STEPS, "checkpoint_every": 2, "eval_every": 3, **train}
    sections = {"fabric": fabric or {}, **(sections or {})}
    recipe = recipe_for(home, name=name, sizes=sizes, sections=sections, **fields)
    path = home / f"{name}.yaml"
    path.write_text(yaml.safe_dump(recipe))
    return path


def losses(home: Path, name: str) -> dict[str, list[float]]:
    """Return the losses of the completed steps by cluster."""
    actual: dict[str, list[float]] = {}
    for path in sorted((home / name).glob("*/metrics.jsonl")):
        lines = path.read_text().splitlines(keepends=True)
        rows = [json.loads(line) for line in lines if line.endswith("\n")]
        actual[path.parent.name] = [row["loss"] for row in rows if "loss" in row]
    return actual


@pytest.fixture(scope="module")
def complete(home: Path) -> dict[str, list[Command]]:
    """Run one recipe to completion with all three launch methods concurrently."""
    one, two, three = (write(home, name) for name in ("launched", "together", "apart"))
    launched = Command(home, "moe-fragment", "launch", one, "--json")
    port = free_port()
    words = ("deepspeed", "--num_gpus", 3, "--master_port", port, PRETRAIN, "--recipe", two)
    together = Command(home, *words, cold=True)  # the script as DeepSpeed starts it
    coordinator = Command(home, "moe-fragment", "coordinator", "--clusters", 2, "--json")
    address = address_of(coordinator)
    clusters = [start_cluster(home, three, name, ranks, address) for name, ranks in (("bob", 1), ("ada", 2))]
    actual = {"launched": [launched], "together": [together], "apart": clusters}
    for commands in actual.values():
        for command in commands:
            assert command.wait() == 0, command.output
    coordinator.process.terminate()
    assert coordinator.wait(10.0) == 0
    return actual


@pytest.mark.timeout(LIMIT_S)
def test_run_directory_records_expert_placement(complete: dict[str, list[Command]], home: Path) -> None:
    for name in ("ada", "bob"):
        actual = Placement.from_dict(json.loads((home / "launched" / name / "placement.json").read_text()))
        assert actual.clusters == ("ada", "bob")
        held = [actual.experts_of(min(actual.layers), cluster) for cluster in (0, 1)]
        assert sorted(held[0] + held[1]) == list(range(actual.num_experts))


@pytest.mark.timeout(LIMIT_S)
def test_launch_methods_train_identically(complete: dict[str, list[Command]], home: Path) -> None:
    expected = losses(home, "launched")
    assert {name: len(values) for name, values in expected.items()} == {"ada": STEPS, "bob": STEPS}
    for name in ("together", "apart"):
        actual = losses(home, name)
        difference = max(
            abs(x - y) for key in expected for x, y in zip(expected[key], actual[key], strict=True)
        )
        print(f"LAUNCH {name} {difference:.1e}")
        assert difference <= 1e-6


def test_launch_prints_a_summary(complete: dict[str, list[Command]], home: Path) -> None:
    actual = complete["launched"][0].json
    last = [losses(home, "launched")[name][-1] for name in ("ada", "bob")]
    assert Path(actual["run_dir"]) == home / "launched"
    assert (actual["steps"], actual["tokens"]) == (STEPS, STEPS * 5 * 16)
    assert actual["final_loss"] == pytest.approx((3 * last[0] + 2 * last[1]) / 5)
    assert actual["clusters"] == ["ada", "bob"]
    assert set(actual["wan_bytes"]) == {"dispatch", "combine", "trunk", "heal"}
    assert min(actual["wan_bytes"][channel] for channel in ("dispatch", "combine", "trunk")) > 0
    assert actual["emulated"] is False
    assert "evaluation loss" in complete["launched"][0].err.read_text()


@pytest.mark.timeout(60)
def test_report_contains_the_documented_metrics(complete: dict[str, list[Command]], home: Path) -> None:
    report = Command(home, "moe-fragment", "report", home / "together", "--json")
    assert report.wait(30.0) == 0, report.output
    actual = report.json
    numbers = (
        "final_loss",
        "eval_loss",
        "steps",
        "tokens",
        "tokens_per_second",
        "remote_fraction",
        "dedup_ratio",
    )
    assert all(actual[name] > 0 for name in numbers)
    assert set(actual["wan_bytes"]) >= {"dispatch", "combine", "trunk"}
    for cluster in ("ada", "bob"):
        assert {"compute_s", "local_wait_s", "wan_wait_s"} <= actual["per_cluster"][cluster].keys()
    assert actual["emulated"] is False


@pytest.mark.timeout(60)
def test_relaunching_a_complete_run_does_nothing(complete: dict[str, list[Command]], home: Path) -> None:
    started = time.monotonic()
    again = Command(home, "moe-fragment", "launch", home / "launched.yaml", "--json")
    assert again.wait(45.0) == 0, again.output
    print(f"LAUNCH again {time.monotonic() - started:.1f} s")
    assert again.json == complete["launched"][0].json


@pytest.mark.timeout(LIMIT_S)
def test_interrupted_launch_cleans_up_and_resumes(home: Path) -> None:
    """Interrupt successive attempts with SIGTERM, Ctrl-C and SIGKILL. The first two save the current step."""
    recipe = write(home, "interrupted", sizes=(1, 1), steps=4000, checkpoint_every=5)
    checkpoints = home / "interrupted" / "bob" / "checkpoints"
    last, saved = 0, [0]
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGKILL):
        command = Command(home, "moe-fragment", "launch", recipe, "--quiet")
        until(lambda: max(steps_in(checkpoints)) > last, RUN_S, lambda: command.output)  # noqa: B023
        command.process.send_signal(number)
        killed = number == signal.SIGKILL
        assert command.wait(20.0) == (-number if killed else 130)
        output = "moe-fragment: interrupted; rerun the command to resume from the last checkpoint, if there is one\n"
        assert command.output == ("" if killed else output), number
        limit_s = 20.0 if killed else 2.0  # ranks poll for their launcher every 2 s
        until(lambda: not processes_in(home), limit_s, lambda: f"still there: {processes_in(home)}")
        last = max(set(steps_in(checkpoints)) & set(steps_in(home / "interrupted" / "ada" / "checkpoints")))
        saved.append(last)
        if not killed:
            rows = (home / "interrupted" / "bob" / "metrics.jsonl").read_text().splitlines()
            assert json.loads(rows[-1])["step"] == last
    lines = (home / "interrupted" / "bob" / "events.jsonl").read_text().splitlines()
    events = [json.loads(line) for line in lines]
    assert [event["step"] for event in events if event["kind"] == "resumed"] == saved[1:3]


def steps_in(checkpoints: Path) -> list[int]:
    """Return the steps of the complete checkpoints, plus step 0."""
    names = [path.name for path in checkpoints.glob("step-*")]
    return [0, *(int(name[5:]) for name in names if name[5:].isdigit())]


@pytest.mark.timeout(LIMIT_S)
@pytest.mark.parametrize("way", ["launch", "one launcher", "pipeline"])
def test_killed_rank_ends_the_launch_and_is_named(home: Path, way: str) -> None:
    """If the survivors may not continue, the launch fails within seconds and names the rank.

    This includes a cluster's only rank, and a pipeline stage whose neighbour is blocked on it.
    """
    name = f"killed-{way.split()[0]}"
    all_of_them = {"min_clusters": 2}
    recipe = write(home, name, steps=4000, checkpoint_every=5, sizes=(2, 1), fabric=all_of_them)
    if way == "pipeline":
        sections = {"deepspeed": {"config": str(DEEPSPEED / "pipeline2-zero1-fp32.json")}}
        recipe = write(
            home,
            name,
            steps=4000,
            sizes=(2, 2),
            gradient_accumulation_steps=4,
            fabric=all_of_them,
            sections=sections,
        )
        command = Command(home, "moe-fragment", "launch", recipe, "--quiet")
        victim, message = "ada1", r"rank 1 of cluster ada \(pid PID on [^)]*\) died"
    elif way == "launch":
        command = Command(home, "moe-fragment", "launch", recipe, "--quiet")
        victim, message = "bob0", "cluster bob ended because its rank 0 was killed \\(SIGKILL\\)"
    else:
        words = ("--num_gpus", 3, "--master_port", free_port(), PRETRAIN, "--recipe", recipe)
        command = Command(home, "deepspeed", *words)
        victim, message = "1", r"rank 1 of cluster ada \(pid PID on [^)]*\) died"
    until(lambda: len(losses(home, name).get("bob", [])) > 2, RUN_S, lambda: command.output)
    pid = rank_pid(home, victim)
    os.kill(pid, signal.SIGKILL)
    killed = time.monotonic()
    assert command.wait(25.0) not in (0, None)
    print(f"KILLED {way} {time.monotonic() - killed:.1f} s")
    assert re.search(message.replace("PID", str(pid)), command.output), command.output


@pytest.mark.timeout(LIMIT_S)
def test_lost_cluster_costs_no_step(home: Path) -> None:
    """The survivor saves its current step before it exits, and names the missing cluster."""
    quick = {**limits(exchange=4, quorum=6, heartbeat=2), "max_retries": 0, "min_clusters": 2}
    recipe = write(home, "lost", sizes=(1, 1), steps=4000, checkpoint_every=0, fabric=quick)
    words = ("coordinator", "--clusters", 2, "--heartbeat-timeout", quick["heartbeat_timeout"], "--json")
    coordinator = Command(home, "moe-fragment", *words)
    address = address_of(coordinator)
    try:
        ada, bob = (start_single_rank(home, recipe, name, address) for name in ("ada", "bob"))
        until(lambda: losses(home, "lost").get("ada"), RUN_S, lambda: ada.output)
        os.killpg(bob.process.pid, signal.SIGKILL)
        assert ada.wait(90.0) == 1, ada.output
        assert re.search("^moe-fragment: ", ada.output, re.MULTILINE), ada.output
        saved = [int(path.name[5:]) for path in (home / "lost" / "ada" / "checkpoints").iterdir()]
        assert saved == [len(losses(home, "lost")["ada"])]
    finally:
        coordinator.process.terminate()
        coordinator.wait(10.0)


@pytest.mark.timeout(LIMIT_S)
def test_cluster_lost_with_a_fragment_in_flight_is_restored(home: Path) -> None:
    """The outer step fails. The survivor saves its state and sends it to the lost cluster in the next attempt."""
    link = {"between": ["ada", "bob"], "bandwidth": "2 Mbit/s", "rtt": "5 ms"}
    sections = {
        **EVERYWHERE,
        "sync": {"strategy": "streaming_diloco", "every": 24, "fragments": 1, "overlap": 20},
        "topology": {"links": [link]},
    }
    quick = {**limits(heartbeat=2, exchange=6, quorum=7), "emulate": True, "min_clusters": 2}
    recipe = write(
        home,
        "unfinished",
        sizes=(1, 1),
        sections=sections,
        fabric=quick,
        steps=96,
        model="qwen3",
        checkpoint_every=0,
        eval_every=0,
    )

    def clusters(address: str) -> list[Command]:
        return [start_single_rank(home, recipe, name, address) for name in ("ada", "bob")]

    words = ("coordinator", "--clusters", 2, "--heartbeat-timeout", quick["heartbeat_timeout"], "--json")
    coordinators = [Command(home, "moe-fragment", *words) for _ in range(2)]
    try:
        ada, bob = clusters(address_of(coordinators[0]))
        # The fragment is in flight from step 28 to step 48.
        until(lambda: len(losses(home, "unfinished").get("ada", [])) > 30, RUN_S, lambda: ada.output)
        os.killpg(bob.process.pid, signal.SIGKILL)
        assert ada.wait(90.0) == 1, ada.output
        (saved,) = steps_in(home / "unfinished" / "ada" / "checkpoints")[1:]
        assert "sync_failed" in set(RunLog(home / "unfinished").events["kind"])
        shutil.rmtree(home / "unfinished" / "bob")
        for command in clusters(address_of(coordinators[1])):
            assert command.wait() == 0, command.output
    finally:
        for coordinator in coordinators:
            coordinator.process.terminate()
            coordinator.wait(10.0)
    log = RunLog(home / "unfinished")
    kinds = {
        cluster: list(events["kind"]) for cluster, events in log.events.groupby("cluster", observed=True)
    }
    assert "healed" in kinds["bob"]
    assert log.steps.groupby("cluster", observed=True)["step"].agg(list).to_dict() == {
        "ada": [*range(1, 97)],
        "bob": [*range(saved + 1, 97)],
    }
    assert all(is_final_checkpoint(home / "unfinished" / name, 96) for name in ("ada", "bob"))


@pytest.mark.timeout(LIMIT_S)
def test_rendezvous_failures_are_reported(home: Path) -> None:
    """Covers a missing cluster, mismatched recipes and a port in use."""
    slow = limits(exchange=6, quorum=7, join=8)
    recipe = write(home, "unmet", sizes=(1, 1), fabric=slow)
    coordinators = [Command(home, "moe-fragment", "coordinator", "--clusters", 2, "--json") for _ in range(2)]
    unpaired, meeting = map(address_of, coordinators)
    port = unpaired.rpartition(":")[2]
    commands = {
        "alone": start_single_rank(home, recipe, "ada", unpaired),
        "ada": start_single_rank(home, recipe, "ada", meeting),
        "bob": start_single_rank(home, recipe, "bob", meeting, "train.learning_rate=0.5"),
        "coordinator": Command(home, "moe-fragment", "coordinator", "--clusters", 2, "--port", port),
        "together": Command(
            home, "deepspeed", "--num_gpus", 2, "--master_port", port, PRETRAIN, "--recipe", recipe
        ),
    }
    messages = {
        "alone": f"cluster bob did not join within {scale_wait(8):g} s (fabric.join_timeout); "
        "1 of 2 clusters are connected",
        "ada": "clusters ada and bob differ in recipe train.learning_rate: 0.01 on ada, 0.5 on bob",
        "bob": "clusters bob and ada differ in recipe train.learning_rate: 0.5 on bob, 0.01 on ada",
        "coordinator": f"the coordinator cannot listen on port {port}",
        "together": f"port {port} of 127.0.0.1 is taken, perhaps by another run; give the deepspeed launcher another "
        "--master_port",
    }
    for name, command in commands.items():
        assert command.wait(RUN_S) not in (0, None), name
        assert f"moe-fragment: {messages[name]}" in command.output, command.output
    for coordinator in coordinators:
        coordinator.process.terminate()
        coordinator.wait(10.0)
