"""Helpers that run command-line programs and check that they leave no processes behind."""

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
from tests.patience import scale_timeout
from tests.train.runs import ROOT
from tests.warm import warm

BIN = Path(sys.executable).parent
PRETRAIN = ROOT / "recipes" / "pretrain.py"
RUN_S = 240.0
"""Default timeout of a command, far longer than any run needs."""


class Command:
    """A subprocess in its own session, with output in files. Unless `cold`, it is forked by `tests.warm`."""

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

    def wait(self, within_s: float = RUN_S) -> int:
        """Wait for the command to exit and return its exit code."""
        return self.process.wait(scale_timeout(within_s))

    @property
    def output(self) -> str:
        """The standard output so far, followed by the standard error."""
        return self.out.read_text(errors="replace") + self.err.read_text(errors="replace")

    @property
    def json(self) -> Any:
        """The standard output, parsed as JSON."""
        return json.loads(self.out.read_text())


@contextlib.contextmanager
def no_leaked_processes(home: Path) -> Iterator[None]:
    """Fail if a process still runs in `home` shortly after the block, and kill any that do."""
    try:
        yield
        until(lambda: not processes_in(home), 5.0, lambda: f"still there: {processes_in(home)}")
    finally:
        for process in processes_in(home):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        for command in Command.running:
            if command.out.parent == home:
                command.process.wait()


def processes_in(home: Path) -> list[psutil.Process]:
    """Return the processes whose working directory is `home`. `info` caches their name and command line."""
    result = []
    psutil.process_iter.cache_clear()  # process IDs are reused
    for process in psutil.process_iter(["name", "cmdline"], ad_value=""):
        with contextlib.suppress(psutil.Error, OSError):
            if process.status() != psutil.STATUS_ZOMBIE and Path(process.cwd()) == home:
                result.append(process)
    return result


def until(ready: Callable[[], Any], within_s: float, describe: Callable[[], str]) -> Any:
    """Poll until `ready()` returns a true value, and return that value."""
    deadline = time.monotonic() + scale_timeout(within_s)
    while not (result := ready()):
        assert time.monotonic() < deadline, describe()
        time.sleep(0.1)
    return result


def address_of(coordinator: Command) -> str:
    """Wait for a coordinator to listen and return its address."""
    until(lambda: coordinator.out.read_text().endswith("}\n"), 60.0, lambda: coordinator.output)
    address: str = coordinator.json["address"]
    return address


def start_cluster(home: Path, recipe: Path, name: str, ranks: int, address: str, *more: object) -> Command:
    """Start one cluster under its own DeepSpeed launcher."""
    return Command(
        home,
        "deepspeed",
        *("--num_gpus", ranks, "--master_port", free_port(), PRETRAIN, "--recipe", recipe),
        *("--cluster", name, "--coordinator", address, *more),
    )


def start_single_rank(
    home: Path,
    recipe: Path,
    name: str,
    address: str,
    *more: object,
    program: tuple[object, ...] = ("-m", "moe_fragment.train"),
) -> Command:
    """Start a single-rank cluster with torchrun's environment, avoiding the import time of a launcher."""
    master = {"MASTER_ADDR": "localhost", "MASTER_PORT": str(free_port())}
    words = (
        *program,
        "--recipe",
        recipe,
        "--cluster",
        name,
        "--coordinator",
        address,
        *more,
    )
    return Command(home, "python", *words, RANK="0", WORLD_SIZE="1", LOCAL_SIZE="1", LOCAL_RANK="0", **master)


def rank_pid(home: Path, name: str) -> int:
    """Return the PID of the rank named like `ada0`, or like `0` if one launcher runs all clusters."""
    (result,) = [process.pid for process in processes_in(home) if process.info["name"] == name]
    return result
