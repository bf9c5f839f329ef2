"""Cluster loss during training: the survivors continue, and the lost cluster rejoins."""

from __future__ import annotations

import json
import os
import shutil
import signal
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch

from moe_fragment.checkpoint.format import Checkpoint
from moe_fragment.run_directory import checkpoint_path, saved_steps
from tests.backups import latest_backup
from tests.damage import DAMAGES, damage
from tests.fleet.commands import RUN_S, Command, no_leaked_processes, processes_in, until
from tests.fleet.launch.test_launch import losses, write
from tests.patience import limits

LIMIT_S = 300.0
FILES = ("schema.json", "wan.bin", "recipe.yaml", "load.bin", "topology.yaml", "placement.json")


@pytest.fixture
def home(tmp_path: Path) -> Iterator[Path]:
    with no_leaked_processes(tmp_path):
        yield tmp_path


def events(home: Path, name: str, kind: str) -> list[dict[str, Any]]:
    """Return the events of one kind from all clusters' logs."""
    lines = [line for path in (home / name).glob("*/events.jsonl") for line in path.read_text().splitlines()]
    return [event for event in map(json.loads, lines) if event["kind"] == kind]


def wait_for(command: Command, ready: Callable[[], Any]) -> None:
    """Wait until `ready()` is true, and fail if the command exits first."""
    until(lambda: command.process.poll() is not None or ready(), RUN_S, lambda: command.output)
    assert command.process.poll() is None, command.output


def signal_cluster(home: Path, cluster: str, how: signal.Signals) -> None:
    """Send a signal to the first rank of a cluster."""
    (rank,) = (
        process.pid
        for process in processes_in(home)
        if process.info["name"] == f"{cluster}0"
        or {"--local_rank=0", cluster} <= set(process.info["cmdline"])
    )
    os.kill(rank, how)


@pytest.mark.timeout(LIMIT_S)
@pytest.mark.parametrize(
    ("sizes", "lost", "how", "sync", "keeper"),
    [
        ((1, 1, 1), "ada", signal.SIGKILL, {}, "bob"),
        ((2, 1), "ada", signal.SIGKILL, {}, ""),
        (
            (2, 1),
            "bob",
            signal.SIGSTOP,
            {"strategy": "streaming_diloco", "every": 6, "fragments": 3, "overlap": 1},
            "",
        ),
        ((1, 1, 1), "ada", signal.SIGKILL, {"strategy": "diloco", "every": 10}, ""),
        ((1, 1), "ada", signal.SIGKILL, {"strategy": "diloco", "every": 5}, ""),
    ],
    ids=[
        "killed-disk-lost",
        "killed-periodic-dispatch-overlapped-reduce",
        "suspended-rejoins-mid-streaming-cycle",
        "killed-local-routing",
        "killed-local-router-biases",
    ],
)
def test_survivors_continue_and_lost_cluster_rejoins(
    home: Path, sizes: tuple[int, ...], lost: str, how: signal.Signals, sync: dict[str, Any], keeper: str
) -> None:
    """No committed step is lost, trunks become bit-identical again, and all clusters agree on data positions.

    With a `keeper`, the lost cluster's checkpoints are deleted and its other files corrupted, so it restores
    its experts from a backup. Otherwise its latest checkpoint is corrupt and it uses the previous one. Under
    per-step sync, the survivor also reads the lost cluster's data until catch-up completes.

    torchft#206: all clusters sync the same fragments regardless of when one rejoins.
    """
    keeps = not keeper and not sync
    stay = sync.get("strategy") == "diloco"
    biased = stay and len(sizes) == 2  # a third cluster has no experts and needs a transformers router
    experts = {"exchange": "local"} if stay else {"exchange_every": 3} if keeps else {}
    recipe = write(
        home,
        "lost",
        sizes=sizes,
        steps=100_000,
        checkpoint_every=5,
        eval_every=0,
        shares=None,
        global_batch_size=6,
        keep_global_batch_size=keeps,
        optimizer="muon" if keeps else "adamw",
        fabric={**limits(heartbeat=2), "backup_bandwidth_fraction": float(bool(keeper))},
        sections={"sync": sync or {"overlap_grad_reduce": keeps}, "experts": experts},
        **({"model": "qwen3"} if stay and not biased else {}),
    )
    # The launcher detects suspended children, but warm-started processes are not its children.
    command = Command(home, "moe-fragment", "launch", recipe, "--quiet", cold=how == signal.SIGSTOP)
    wait = partial(wait_for, command)
    wait(lambda: len(losses(home, "lost").get(lost, [])) > 12 and saved_steps(home / "lost" / lost)[1:])
    if keeper:
        wait(lambda: latest_backup(home / "lost" / keeper, lost))
    signal_cluster(home, lost, how)
    newest = checkpoint_path(home / "lost" / lost, saved_steps(home / "lost" / lost)[-1])
    if not keeper:
        damage(newest / "rank-00000.safetensors", "noise")
    else:
        shutil.rmtree(home / "lost" / lost / "checkpoints")
        for name, change in zip(FILES, DAMAGES, strict=False):
            damage(home / "lost" / lost / name, change)
    wait(lambda: events(home, "lost", "joined"))
    back = events(home, "lost", "joined")[0]["step"]
    directories = sorted(path for path in (home / "lost").iterdir() if path.is_dir())

    def common() -> list[int]:
        return sorted(set.intersection(*(set(saved_steps(path)) for path in directories)))

    wait(lambda: common() and common()[-1] > back)
    command.process.send_signal(signal.SIGTERM)
    assert command.wait(30.0) == 130

    # When DiLoCo clusters are stopped, one may exit before its peers' next rendezvous.
    others = [
        event
        for event in events(home, "lost", "gone")
        if f"cluster {lost} is gone" in event["message"] and "it has left" not in event["message"]
    ]
    assert len(others) == len(sizes) - 1
    (healed,) = events(home, "lost", "healed")
    assert healed["fields"]["experts_step"] % 5 == 0 < healed["fields"]["experts_step"]
    log = (home / "lost" / lost / "launcher.log").read_text()
    assert keeper or f"{newest}/rank-00000.safetensors: damaged" in log
    # The keeper may have passed the backup on to the third cluster.
    assert any(f"(backup on cluster {name})" in healed["message"] for name in (keeper, "cyd")) == bool(keeper)
    saved = [Checkpoint(checkpoint_path(path, common()[-1])) for path in directories]
    read = [checkpoint.manifest.consumed_by for checkpoint in saved]
    assert all(one == read[0] for one in read)
    assert {
        path.name: checkpoint.manifest.consumed for path, checkpoint in zip(directories, saved, strict=True)
    } == read[0]
    if keeps:
        lines = (home / "lost" / "bob" / "metrics.jsonl").read_text().splitlines()
        rows = [row for row in map(json.loads, lines) if "loss" in row]
        usual = rows[0]["tokens"]
        baseline = {row["tokens"] for row in rows if row.get("absent")}
        assert (baseline, rows[-1]["tokens"]) == ({3 * usual}, usual)
    if biased:  # the final checkpoint may fall between outer steps
        step = max(step for step in common() if step > back and step % sync["every"] == 0)
        merged = [Checkpoint(checkpoint_path(path, step)) for path in directories]
        biases = [[each.extra(f"buffer|{name}|0") for name in each.names("buffer")] for each in merged]
        assert [one.any() and torch.equal(one, other) for one, other in zip(*biases, strict=True)] == [
            True
        ] * 2
    kind = "outer_weight" if sync else "weight"
    trunk = [name for name in saved[0].names(kind) if "#" not in name]
    assert len(trunk) > 10
    for name in trunk:
        size = saved[0].manifest.sizes[name]
        first, *rest = (checkpoint.read(kind, name, 0, size) for checkpoint in saved)
        assert all(torch.equal(first, other) for other in rest), name


@pytest.mark.timeout(LIMIT_S)
@pytest.mark.parametrize(
    ("lost", "how", "sync"),
    [
        (
            "ada",
            signal.SIGKILL,
            {"strategy": "decoupled", "every": 6, "fragments": 2, "quorum": 2, "codec": "int8"},
        ),
        ("cyd", signal.SIGSTOP, {"strategy": "parameter_server", "every": 4, "staleness": 2}),
    ],
    ids=["syncer killed", "expert owner suspended"],
)
def test_asynchronous_survivors_continue_and_lost_cluster_rejoins(
    home: Path, lost: str, how: signal.Signals, sync: dict[str, Any]
) -> None:
    """The cluster resumes at the data position that its peers last saw. Replicas end equal despite a restart."""
    recipe = write(
        home,
        "lost",
        sizes=(1, 1, 1),
        steps=100_000,
        checkpoint_every=10,
        eval_every=50,
        shares=None,
        global_batch_size=6,
        model="qwen3",
        fabric=limits(heartbeat=2),
        sections={
            "sync": sync,
            "experts": {"exchange": "local"},
            "placement": {"policy": "replicated" if lost == "ada" else "even", "table": None},
        },
    )
    command = Command(home, "moe-fragment", "launch", recipe, "--quiet", cold=how == signal.SIGSTOP)
    wait = partial(wait_for, command)

    def taken(cluster: str) -> int:
        return len(losses(home, "lost").get(cluster, []))

    wait(lambda: taken(lost) > 20)
    signal_cluster(home, lost, how)
    wait(lambda: len(events(home, "lost", "gone")) == 2)
    done = taken(lost)
    wait(lambda: len(events(home, "lost", "joined")) == 2)
    before = {cluster: taken(cluster) for cluster in ("ada", "bob", "cyd")}
    wait(lambda: all(taken(cluster) > steps + 20 for cluster, steps in before.items()))
    command.process.send_signal(signal.SIGTERM)
    assert command.wait(30.0) == 130
    (back,) = events(home, "lost", "healed")
    assert back["step"] > min(event["step"] for event in events(home, "lost", "gone"))
    own = home / "lost" / lost
    newest = Checkpoint(checkpoint_path(own, saved_steps(own)[-1])).manifest
    assert 0 < newest.consumed - 2 * (newest.step - back["step"]) <= 2 * done
    directories = sorted(path for path in (home / "lost").iterdir() if path.is_dir())
    last = max(saved_steps(path)[-1] for path in directories) + 5
    command = Command(home, "moe-fragment", "launch", recipe, "--quiet", f"train.steps={last}")
    assert command.wait() == 0, command.output
    saved = [Checkpoint(checkpoint_path(path, last)) for path in directories]
    shared = set.intersection(*(set(checkpoint.manifest.sizes) for checkpoint in saved))
    assert "model.norm.weight" in shared
    for name in shared:
        size = saved[0].manifest.sizes[name]
        first, *rest = (checkpoint.read("weight", name, 0, size) for checkpoint in saved)
        assert all(torch.equal(first, other) for other in rest), name


@pytest.mark.timeout(LIMIT_S)
def test_experts_fail_over_to_survivors(home: Path) -> None:
    """The cluster misses the rejoin deadline, so the survivors restart without it and host its experts."""
    recipe = write(
        home,
        "lost",
        sizes=(1, 1, 1),
        steps=100_000,
        checkpoint_every=5,
        eval_every=0,
        shares=None,
        global_batch_size=6,
        fabric={**limits(heartbeat=2), "failover_after": "1 s"},
    )
    command = Command(home, "moe-fragment", "launch", recipe, cold=True)  # a warm start would rejoin in time
    wait = partial(wait_for, command)
    wait(lambda: len(losses(home, "lost").get("bob", [])) > 12)
    signal_cluster(home, "bob", signal.SIGKILL)
    wait(lambda: len(events(home, "lost", "stopped")) == 2)
    again = events(home, "lost", "stopped")[0]["step"]
    runs = home / "lost"
    wait(lambda: min(saved_steps(runs / name)[-1] for name in ("ada", "cyd")) > again + 5)
    command.process.send_signal(signal.SIGTERM)
    assert command.wait(30.0) == 130
    assert (
        "the remaining clusters take over the experts of cluster bob; restarting all clusters"
        in command.output
    )
    held = [Checkpoint(checkpoint_path(runs / name, saved_steps(runs / name)[-1])) for name in ("ada", "cyd")]
    placement = held[0].manifest.placement
    assert not placement.is_sole_holder(1)
    for checkpoint in held:
        assert checkpoint.manifest.step > again
        assert set(checkpoint.manifest.sizes) == set(checkpoint.names("weight"))


@pytest.mark.timeout(LIMIT_S)
def test_stale_experts_roll_back_the_fleet(home: Path) -> None:
    """The rollback happens when the recipe limits the age of restored experts."""
    recipe = write(
        home,
        "lost",
        sizes=(1, 1),
        steps=100_000,
        checkpoint_every=5,
        eval_every=0,
        fabric={**limits(heartbeat=2), "max_expert_staleness": 10},
    )
    command = Command(home, "moe-fragment", "launch", recipe)
    wait = partial(wait_for, command)
    wait(lambda: len(losses(home, "lost").get("bob", [])) > 12)
    signal_cluster(home, "bob", signal.SIGKILL)
    wait(lambda: events(home, "lost", "went_back"))
    wait(lambda: "restarting all clusters" in command.output)
    back = events(home, "lost", "went_back")[0]
    assert "the unreplicated experts of cluster bob are" in back["message"]
    runs = home / "lost"
    wait(lambda: set(saved_steps(runs / "ada")) & set(saved_steps(runs / "bob")) - {back["step"]})
    command.process.send_signal(signal.SIGTERM)
    assert command.wait(30.0) == 130
    assert not events(home, "lost", "healed")[1:]
