"""`moe-fragment trace` reaches a launched run on this machine, over ssh and through its bucket."""

from __future__ import annotations

import contextlib
import re
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from moe_fragment import RunLog
from moe_fragment.coordination import SECRET
from moe_fragment.observe.layout import GONE, STEP_DISCARDED
from moe_fragment.tracing.mailbox import TRACES, TraceMailbox
from tests.fleet.commands import Command, no_leaked_processes, until
from tests.fleet.harness import topology_of
from tests.fleet.launch.test_launch import losses, write
from tests.fleet.launch.test_remote import by_ssh, recipe
from tests.fleet.recovery.test_cluster_loss import signal_cluster, wait_for
from tests.fleet.servers import SshServer, separate_site, ssh_server  # noqa: F401 (fixture)
from tests.fleet.train.test_tracer import ranges_in
from tests.patience import scale_wait
from tests.remote_storage.disks import PASSWORD

pytestmark = pytest.mark.timeout(400)

ENDLESS = {"steps": 100_000, "checkpoint_every": 0, "eval_every": 0}


@pytest.fixture
def home(tmp_path: Path) -> Iterator[Path]:
    with no_leaked_processes(tmp_path):
        yield tmp_path


@contextlib.contextmanager
def training(home: Path, *words: object, **environment: str) -> Iterator[Command]:
    """Launch the run `home/run`. After the block, check that both clusters train on, and that none was lost."""

    def steps() -> int:
        logged = losses(home, "run")
        return min(map(len, logged.values())) if len(logged) == 2 else 0

    launcher = Command(home, "moe-fragment", "launch", *words, **environment)
    wait_for(launcher, steps)
    yield launcher
    reached = steps()
    wait_for(launcher, lambda: steps() > reached + 2)
    assert not {GONE, STEP_DISCARDED} & set(RunLog(home / "run").events["kind"])
    launcher.process.send_signal(signal.SIGINT)
    assert launcher.wait() == 130, launcher.output


def trace(home: Path, *words: object, exit_code: int = 0, **environment: str) -> Command:
    command = Command(home, "moe-fragment", "trace", *words, **environment)
    assert command.wait() == exit_code, command.output
    return command


def test_run_on_this_machine(home: Path) -> None:
    with training(home, write(home, "run", sizes=(1, 1), **ENDLESS)):
        output = trace(home, "run", "--steps", 1).output
        assert "has no rank 1" in trace(home, "run", "--rank", 1, exit_code=1).output
    found = re.search(r"^wrote (run/(ada|bob)/traces/\S+)", output, flags=re.MULTILINE)
    assert found, output
    assert ranges_in(home / found[1])["optimizer"] == 1
    assert re.search(r"the CPU was busy for [\d.]+ % of .*\n.*operator\n( +[\d.]+ % .*\n){10}", output), (
        output
    )
    assert "run run is stopped" in trace(home, "run", exit_code=2).output


@contextlib.contextmanager
def paused(home: Path, cluster: str) -> Iterator[None]:
    signal_cluster(home, cluster, signal.SIGSTOP)
    try:
        yield
    finally:
        signal_cluster(home, cluster, signal.SIGCONT)


PATIENT = ("fabric.heartbeat_timeout=2min", "fabric.exchange_timeout=3min", "fabric.quorum_timeout=4min")


@pytest.mark.slow
def test_site_over_ssh(home: Path, ssh_server: SshServer) -> None:  # noqa: F811
    there = home / "there"
    there.mkdir()
    separate_site(ssh_server.hosts, home)
    file = recipe(home, "run", by_ssh(home), **ENDLESS)
    mailbox = TraceMailbox(there / "run" / "bob")
    words = ("run", "--cluster", "bob", "--json")
    with no_leaked_processes(there), training(home, file, *PATIENT, PATH=ssh_server.path):
        path = Path(trace(home, *words, PATH=ssh_server.path).json["path"])
        assert (home / path).read_bytes() == (there / path).read_bytes()
        with paused(there, "bob"):
            silent = trace(home, *words, "--timeout", "1s", exit_code=1, PATH=ssh_server.path)
            assert "it has not answered for 1 s" in silent.output
            waiting = Command(home, "moe-fragment", "trace", *words, PATH=ssh_server.path)
            wait_for(waiting, mailbox.request)
            waiting.process.send_signal(signal.SIGINT)
            assert waiting.wait() == 130, waiting.output
            assert waiting.output.endswith("moe-fragment: interrupted; the run keeps training\n")
            assert mailbox.request() is None


@pytest.mark.slow
def test_encrypted_bucket(home: Path) -> None:
    secret = {SECRET: PASSWORD}
    file = write(home, "run", sizes=(1, 1), remote_storage=str(home / "bucket"), **ENDLESS)
    stored = home / "bucket" / "run" / "clusters" / "bob"
    with training(home, file, **secret):
        until((stored / "heartbeat").exists, 60.0, lambda: "the uploader has not started")
        result = trace(home, home / "bucket" / "run", "--cluster", "bob", "--json", **secret).json
    path = Path(result["path"])
    assert path.parent == Path(TRACES, "run", "bob")
    assert (home / path).read_bytes() == (home / "run" / "bob" / TRACES / path.name).read_bytes()
    assert result["summary"]["calls"] > 100
    assert not [*(stored / "trace").glob("*")]


@pytest.mark.slow
@pytest.mark.parametrize("rank", [0, 1])
def test_export_that_holds_the_gil_loses_no_cluster(home: Path, rank: int) -> None:
    heartbeat_s = scale_wait(2)
    settings = {
        "name": "run",
        "out": str(home),
        "topology": topology_of((2, 1)).to_dict(),
        "fabric": {"heartbeat_timeout": f"{heartbeat_s:g} s", "exchange_timeout": f"{heartbeat_s + 2:g} s"},
    }
    (home / "fleet.yaml").write_text(yaml.safe_dump(settings))
    with training(home, "fleet.yaml", "--script", Path(__file__).parents[1] / "slow_trace_export.py"):
        result = trace(home, "run", "--cluster", "ada", "--rank", rank, "--json").json
    assert ranges_in(home / result["path"])["backward"]
