"""Commands as a person types them, in sessions of their own, and the processes they leave in a directory."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, ClassVar

import psutil

from moe_fragment.runtime.process_group import free_port
from tests.patience import patient
from tests.train.runs import ROOT
from tests.warm import warm

BIN = Path(sys.executable).parent
PRETRAIN = ROOT / "recipes" / "pretrain.py"
RUN_S = 240.0
"""Far more than any run needs."""


class Command:
    """A command in a session of its own, its output in files; it starts warm (see `tests.warm`) unless `cold`."""

    running: ClassVar[list[Command]] = []

    def __init__(self, home: Path, *words: object, cold: bool = False, **environment: str) -> None:
        index = len(list(home.glob("*.out")))
        self.out, self.err = home / f"{index}.out", home / f"{index}.err"
        with self.out.open("wb") as out, self.err.open("wb") as err:
            self.process = subprocess.Popen(
                [str(BIN / str(words[0])), *map(str, words[1:])],
                stdout=out,
                stderr=err,
                stdin=subprocess.DEVNULL,
                cwd=home,
                env={
                    **os.environ,
                    **({} if cold else warm()),
                    "DS_ACCELERATOR": "cpu",
                    "OMP_NUM_THREADS": "1",
                    "PATH": f"{BIN}:{os.environ['PATH']}",
                    **environment,
                },
                start_new_session=True,
            )
        Command.running.append(self)

    def ends(self, within_s: float = RUN_S) -> int:
        """Its exit code."""
        return self.process.wait(patient(within_s))

    @property
    def said(self) -> str:
        """Everything it wrote."""
        return self.out.read_text(errors="replace") + self.err.read_text(errors="replace")

    @property
    def json(self) -> Any:
        """What it wrote to standard output."""
        return json.loads(self.out.read_text())


@contextlib.contextmanager
def nobody_outlives(home: Path) -> Iterator[None]:
    """After the block no process works in `home`: one that has been told to end gets a moment, others are a failure."""
    try:
        yield
        until(lambda: not belonging_to(home), 5.0, lambda: f"still there: {belonging_to(home)}")
    finally:
        for process in belonging_to(home):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        for command in Command.running:
            if command.out.parent == home:
                command.process.wait()


def belonging_to(home: Path) -> list[psutil.Process]:
    """Processes that work in `home`; `info` has their name and command line, also once they have ended."""
    found = []
    psutil.process_iter.cache_clear()  # numbers are given again
    for process in psutil.process_iter(["name", "cmdline"], ad_value=""):
        with contextlib.suppress(psutil.Error, OSError):
            if process.status() != psutil.STATUS_ZOMBIE and Path(process.cwd()) == home:
                found.append(process)
    return found


def until(ready: Callable[[], Any], within_s: float, story: Callable[[], str]) -> Any:
    """Poll until `ready()` is true; returns what it returned."""
    deadline = time.monotonic() + patient(within_s)
    while not (found := ready()):
        assert time.monotonic() < deadline, story()
        time.sleep(0.1)
    return found


def address_of(coordinator: Command) -> str:
    """Where a coordinator listens, once it does."""
    until(lambda: coordinator.out.read_text().endswith("}\n"), 60.0, lambda: coordinator.said)
    address: str = coordinator.json["address"]
    return address


def one_cluster(home: Path, recipe: Path, name: str, ranks: int, address: str, *more: object) -> Command:
    """One cluster of a fleet under a launcher of its own."""
    return Command(
        home,
        "deepspeed",
        *("--num_gpus", ranks, "--master_port", free_port(), PRETRAIN, "--recipe", recipe),
        *("--cluster", name, "--coordinator", address, *more),
    )


def one_rank(home: Path, recipe: Path, name: str, address: str, *more: object) -> Command:
    """A cluster of one rank as `torchrun` starts it: without a launcher, which would import torch and DeepSpeed too."""
    master = {"MASTER_ADDR": "localhost", "MASTER_PORT": str(free_port())}
    words = (
        "-m",
        "moe_fragment.train",
        "--recipe",
        recipe,
        "--cluster",
        name,
        "--coordinator",
        address,
        *more,
    )
    return Command(home, "python", *words, RANK="0", WORLD_SIZE="1", LOCAL_SIZE="1", LOCAL_RANK="0", **master)


def rank_of(home: Path, name: str) -> int:
    """Process id of a rank that a launcher started: `ada0`, or `0` if it has all clusters."""
    (found,) = [process.pid for process in belonging_to(home) if process.info["name"] == name]
    return found
