"""Real kills and outages with `train.remote_storage`, against moto and against SeaweedFS."""

from __future__ import annotations

import contextlib
import math
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import boto3
import psutil
import pytest
from safetensors.torch import load_file

from moe_fragment.coordination import SECRET
from moe_fragment.observe import RunLog
from moe_fragment.remote_storage.bucket import Bucket
from moe_fragment.run_directory import checkpoint_path, saved_steps
from moe_fragment.status import fleet_status
from tests import seaweedfs
from tests.fleet.commands import Command, address_of, no_leaked_processes, processes_in, until
from tests.fleet.launch.test_launch import losses, write
from tests.fleet.recovery.test_cluster_loss import events
from tests.fleet.recovery.test_join import join, wait
from tests.fleet.recovery.test_remote_storage import CONSTANT, assert_same_state
from tests.fleet.train.test_examples import launch
from tests.patience import limits
from tests.remote_storage import disks
from tests.remote_storage.disks import PASSWORD
from tests.s3 import BUCKET, S3, s3

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]
STORE = f"s3://{BUCKET}/some/prefix"
ENDLESS = 100_000
Server = S3 | seaweedfs.SeaweedFS
both_servers = pytest.mark.parametrize("server", ["moto", "seaweedfs"], indirect=True)


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.setenv(SECRET, PASSWORD)
    with no_leaked_processes(tmp_path):
        yield tmp_path


@pytest.fixture
def server(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    is_real = getattr(request, "param", "moto") == "seaweedfs"
    if is_real and seaweedfs.MISSING:
        pytest.skip(seaweedfs.MISSING)
    with (seaweedfs.seaweedfs if is_real else s3)(monkeypatch.setenv) as running:
        yield running


@contextlib.contextmanager
def outage(server: Server) -> Iterator[None]:
    """Make moto refuse all requests, or kill SeaweedFS, for the duration of the block."""
    if isinstance(server, S3):
        server.refuses_until_s = math.inf
        yield
        server.refuses_until_s = 0.0
    else:
        server.kill()
        yield
        server.start()


def recipe(home: Path, name: str, **fields: Any) -> Path:
    settings = {"sizes": (2, 1), "steps": ENDLESS, "checkpoint_every": 5, "eval_every": 0, **CONSTANT}
    return write(home, name, **{**settings, **fields})


def safe_step(name: str = "run") -> int:
    return disks.safe_step(f"{STORE}/{name}")


def trained_steps(home: Path, cluster: str = "bob") -> int:
    return len(losses(home, "run").get(cluster, []))


def messages(home: Path) -> str:
    return "\n".join(event["message"] for event in events(home, "run", "remote_storage"))


def lose_machines(home: Path, name: str) -> None:
    """Kill every process of the test at once, and delete the run directory and the data cache."""
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for process in processes_in(home):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(number)
    until(lambda: not processes_in(home), 10.0, lambda: str(processes_in(home)))
    shutil.rmtree(home / name)
    shutil.rmtree(home / "cache", ignore_errors=True)


def finish(home: Path, *words: object) -> Command:
    command = Command(home, "moe-fragment", *words)
    assert command.wait() == 0, command.output
    return command


def stored_objects() -> Iterator[bytes]:
    client = boto3.session.Session().client("s3")
    for page in client.get_paginator("list_objects_v2").paginate(Bucket=BUCKET):
        for entry in page["Contents"]:
            yield client.get_object(Bucket=BUCKET, Key=entry["Key"])["Body"].read()


@both_servers
@pytest.mark.usefixtures("server")
def test_killed_fleet_without_disks_resumes_exactly(home: Path) -> None:
    path = recipe(home, "run", remote_storage=STORE)
    killed = Command(home, "moe-fragment", "launch", path)
    wait(lambda: safe_step() >= 10, killed)
    for where in (home / "run", f"{STORE}/run"):
        status = fleet_status(where)
        assert (status["state"], [cluster["present"] for cluster in status["clusters"]]) == (
            "training",
            [True, True],
        )
    lose_machines(home, "run")

    safe = safe_step()
    assert finish(home, "status", f"{STORE}/run", "--json").json["checkpoint"]["step"] == safe
    last = max(index.target_step for index in Bucket(f"{STORE}/run").read_indexes().values()) + 7
    finish(home, "launch", path, f"train.steps={last}")
    finish(home, "launch", recipe(home, "expected", steps=last))
    print(f"resumed from step {safe}, and compared {last} steps")
    assert [event["step"] for event in events(home, "run", "resumed")] == [safe, safe]
    assert RunLog(home / "run").steps["loss"].equals(RunLog(home / "expected").steps["loss"])
    assert_same_state(home / "run", home / "expected", last)

    state = load_file(checkpoint_path(home / "run" / "bob", last) / "rank-00000.safetensors")
    known = [tensor.numpy().tobytes()[:32] for key, tensor in state.items() if key.startswith("weight|")]
    stored = b"".join(stored_objects())
    assert known
    assert len(stored) > sum(tensor.nbytes for tensor in state.values())
    assert not [text for text in (*known, b'"loss"', b"lm_head", PASSWORD.encode()) if text in stored]

    shutil.rmtree(home / "run")
    assert finish(home, "report", f"{STORE}/run", "--json").json["steps"] == last
    assert finish(home, "export", f"{STORE}/run", "--out", "model", "--json").json["step"] == last


@both_servers
def test_outage_delays_uploads_but_not_training(home: Path, server: Server) -> None:
    command = Command(home, "moe-fragment", "launch", recipe(home, "run", remote_storage=STORE))
    wait(safe_step, command)
    with outage(server):
        wait(lambda: messages(home).count("uploads are delayed") == 2, command)
        before = trained_steps(home)
        wait(lambda: trained_steps(home) > before + 30, command)
        assert all(event["step"] <= before for event in events(home, "run", "uploaded"))
    wait(lambda: safe_step() > before + 30, command)
    command.process.send_signal(signal.SIGINT)
    assert command.wait() == 130, command.output
    assert safe_step() == saved_steps(home / "run" / "ada")[-1]
    assert messages(home).count("uploads continue after") == 2
    assert not [kind for kind in ("step_discarded", "gone", "resumed") if events(home, "run", kind)]


def test_finished_run_waits_for_the_store_and_can_upload_later(home: Path, server: S3) -> None:
    """One cluster's uploads are refused for longer than any timeout of the fleet but `join_timeout`."""
    server.error_for = lambda request: "AccessDenied" if "/ada/checkpoints/" in request["PATH_INFO"] else None
    fabric = {"heartbeat_timeout": "20 s", "exchange_timeout": "21 s", "quorum_timeout": "22 s"}
    path = recipe(home, "run", remote_storage=STORE, steps=6, fabric={**fabric, **limits(join=200)})
    command = Command(home, "moe-fragment", "launch", path)
    wait(lambda: messages(home).count("waiting for the upload of step 6") >= 4, command)
    assert "access is denied" in command.output
    assert fleet_status(home / "run")["state"] == "uploading"
    command.process.send_signal(signal.SIGINT)
    until(lambda: "interrupt again" in command.output or command.process.poll(), 30.0, lambda: command.output)
    command.process.send_signal(signal.SIGINT)
    assert command.wait() == 130, command.output
    assert not safe_step()

    server.error_for = lambda request: None
    finish(home, "launch", path)
    assert (safe_step(), trained_steps(home)) == (6, 6)


@pytest.mark.usefixtures("server")
def test_preempted_cluster_rejoins_from_an_empty_disk(home: Path) -> None:
    path = recipe(home, "run", remote_storage=STORE, sizes=(1, 1), checkpoint_every=0)
    coordinator = Command(home, "moe-fragment", "coordinator", "--clusters", 2, "--json")
    address = address_of(coordinator)
    ada, bob = (join(home, path, name, address) for name in ("ada", "bob"))
    wait(lambda: trained_steps(home) > 3, ada, bob)
    bob.process.send_signal(signal.SIGTERM)
    assert bob.wait() == 0, bob.output
    left, before = bob.json["step"], losses(home, "run")["bob"]
    assert Bucket(f"{STORE}/run").read_indexes()["bob"].newest_step == left
    shutil.rmtree(home / "run" / "bob")
    wait(lambda: trained_steps(home, "ada") > left + 1, ada)
    assert [cluster["present"] for cluster in fleet_status(home / "run")["clusters"]] == [True, False]

    bob = join(home, path, "bob", address)
    wait(lambda: trained_steps(home) > left + 3, ada, bob)
    assert f"downloading step {left} from" in messages(home)
    assert losses(home, "run")["bob"][:left] == before
    assert f"its own experts are from step {left}" in (home / "run" / "bob" / "events.jsonl").read_text()
    for command in (bob, ada, coordinator):
        command.process.terminate()
        assert command.wait() == 0, command.output


@pytest.mark.usefixtures("server")
def test_own_loop_resumes_exactly(home: Path) -> None:
    train = {"checkpoint_every": 0, "remote_storage": STORE}
    for name, steps, fields in (("expected", 8, {}), ("run", 4, train), ("run", 8, train)):
        shutil.rmtree(home / "run", ignore_errors=True)
        command = launch(home, "pytorch_loop", "--steps", steps, name=name, train=fields)
        assert command.wait() == 0, command.output
    assert [event["step"] for event in events(home, "run", "resumed")] == [4, 4]
    assert losses(home, "run") == losses(home, "expected")
    assert fleet_status(f"{STORE}/run")["state"] == "finished"
