"""A local fleet listens only on loopback and ignores unrelated connections."""

from __future__ import annotations

import contextlib
import os
import random
import re
import signal
import socket
from pathlib import Path
from typing import Any

import psutil
import pytest
import yaml

from moe_fragment.runtime.process_group import free_port
from tests.fleet.commands import (
    PRETRAIN,
    RUN_S,
    Command,
    no_leaked_processes,
    processes_in,
    rank_pid,
    until,
)
from tests.patience import limits
from tests.train.runs import losses_of, recipe_for

STEPS = 40
STRAY_PAYLOADS = (b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n", random.Random(7).randbytes(4096), b"", b"")
"""Payloads that unrelated clients send to every listener. They stay connected until the run completes."""


def write(home: Path, name: str) -> dict[str, Any]:
    """Write a recipe in its own directory."""
    (home / name).mkdir()
    slow = limits(heartbeat=60, exchange=80, quorum=100, join=120)  # ranks get suspended
    recipe = recipe_for(home / name, sections={"fabric": slow}, steps=STEPS, checkpoint_every=0, eval_every=0)
    (home / name / "recipe.yaml").write_text(yaml.safe_dump(recipe))
    return recipe


def suspend_rank(home: Path, command: Command, rank: str) -> psutil.Process:
    """Suspend a rank during training, which blocks the whole fleet."""
    log = home / "run" / "bob" / "metrics.jsonl"
    until(lambda: log.exists() and log.read_text().count("\n") > 1, RUN_S, lambda: command.output)
    held = psutil.Process(rank_pid(home, rank))
    held.suspend()
    assert log.read_text().count("\n") < STEPS
    return held


def listening_sockets(home: Path) -> dict[tuple[str, int], psutil.Process]:
    """Return the fleet's listening sockets and their processes, asserting that all are on loopback."""
    actual = {
        (connection.laddr.ip, connection.laddr.port): process
        for process in processes_in(home)
        for connection in process.net_connections("tcp")
        if connection.status == psutil.CONN_LISTEN
    }
    assert {host for host, _ in actual} <= {"127.0.0.1", "::1"}, actual
    return actual


def another_interface() -> str:
    """Return the name of a non-loopback network interface, or an empty string."""
    for name, addresses in psutil.net_if_addrs().items():
        if any(one.family == socket.AF_INET and not one.address.startswith("127.") for one in addresses):
            return name
    return ""


@pytest.mark.timeout(300)
def test_stray_connections_and_a_dead_coordinator_do_not_change_losses(tmp_path: Path) -> None:
    """The reference is an undisturbed run. A local fleet ignores the network interface set in the environment."""
    recipes = {name: write(tmp_path, name) for name in ("together", "launched")}
    together, launched = (tmp_path / name for name in recipes)
    interface = {"GLOO_SOCKET_IFNAME": another_interface()}
    with (
        no_leaked_processes(together),
        no_leaked_processes(launched),
        contextlib.ExitStack() as stray_clients,
    ):
        words = ("deepspeed", "--num_gpus", 3, "--master_port", free_port(), PRETRAIN)
        undisturbed = Command(together, *words, "--recipe", "recipe.yaml", **interface)
        disturbed = Command(launched, "moe-fragment", "launch", "recipe.yaml", **interface)
        held = suspend_rank(together, undisturbed, "2")
        assert len(listening_sockets(together)) > 3
        held.resume()

        held = suspend_rank(launched, disturbed, "bob0")
        actual = listening_sockets(launched)
        log = launched / "run" / "ada" / "launcher.log"
        (port,) = re.findall(r"--coordinator localhost:(\d+)", log.read_text().splitlines()[0])
        for listener in actual:
            for output in STRAY_PAYLOADS:
                stray_client = stray_clients.enter_context(socket.create_connection(listener))
                with contextlib.suppress(ConnectionError):  # some listeners disconnect immediately
                    stray_client.sendall(output)
        (coordinator,) = [process for (_, number), process in actual.items() if number == int(port)]
        os.kill(coordinator.pid, signal.SIGKILL)
        happened = "the coordinator ended with code -9; restarting it"
        until(lambda: happened in log.read_text(), 30.0, lambda: disturbed.output)
        held.resume()
        for command in (undisturbed, disturbed):
            assert command.wait() == 0, command.output
    assert happened in disturbed.output
    losses = [losses_of(tmp_path / name, recipe) for name, recipe in recipes.items()]
    assert len(losses[0]) == 2 * STEPS
    assert losses[0] == losses[1]
