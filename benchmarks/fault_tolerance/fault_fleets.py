"""Fleets for fault injection, started by one `launch` or by one `join` per network namespace."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil
import yaml

from benchmarks import fleet
from benchmarks.fault_tolerance.fault_rank import HOME, MODULE, InjectionPoints
from benchmarks.relay import Hop, Network, inside, network
from moe_fragment.run_directory import saved_steps

SAVE_EVERY, MERGE_EVERY = 10, 5
BATCH = 12
"""The global batch size in sequences, divisible by every rank count used here."""
ACCUMULATION = 2
LAYERS = 2
DISK = "96m"
_TAIL_BYTES = 1 << 16
_LAUNCHER = "deepspeed.launcher.launch"
DILOCO = {"strategy": "diloco", "every": MERGE_EVERY}
BUCKETS = {"overlap_grad_reduce": True}
REPLICATED = {"experts": {"exchange": "local"}, "placement": {"policy": "replicated"}}
LINK = Hop(bytes_per_s=125e6, one_way_s=0.005)
PORT = 29400


@dataclass(frozen=True, kw_only=True)
class Setting:
    """A fleet under test: the ranks per cluster, the DeepSpeed config and additional recipe sections."""

    sizes: tuple[int, ...]
    deepspeed: str = "zero1-fp32"
    optimizer: str = "adamw"
    sections: Mapping[str, Any] = field(default_factory=dict)
    joined: bool = False
    """Whether each cluster is in its own network namespace, started by `moe-fragment join`."""
    disks: bool = True
    """Whether each cluster gets its own small tmpfs, which requires root."""
    steps: int = 10**6
    seed: int = 0
    heartbeat_s: float = 5.0
    patience_s: float = 180.0
    """The timeout for the fleet to recover from a fault."""

    @property
    def names(self) -> tuple[str, ...]:
        return fleet.NAMES[: len(self.sizes)]

    @property
    def merges_every(self) -> int:
        """The number of steps between outer steps; 0 under all-reduce."""
        return self.sections.get("sync", {}).get("every", 0)

    @property
    def is_asynchronous(self) -> bool:
        return self.sections.get("sync", {}).get("strategy") == "decoupled"

    @property
    def routes_locally(self) -> bool:
        """Whether routing is local, so that no tokens are dispatched between clusters."""
        return self.sections.get("experts", {}).get("exchange") in ("local", "replicas")

    @property
    def exchanges(self) -> int:
        """The number of all-to-alls per gateway and step: dispatch and combine, in forward and backward."""
        stages = 2 if self.deepspeed.startswith("pipeline2") else 1
        return 4 * LAYERS * ACCUMULATION // stages


SETTINGS = {
    "three clusters, all-reduce": Setting(sizes=(1, 1, 1)),
    "four clusters, DiLoCo": Setting(sizes=(1, 1, 1, 1), sections={"sync": DILOCO}),
    "four clusters, int8 gradients, Muon": Setting(
        sizes=(1, 1, 1, 1),
        sections={
            "sync": {"codec": "int8", "requantize": True},
            "experts": {"dispatch_quantization": "int8"},
        },
        optimizer="muon",
    ),
    "2 + 1 + 1 ranks, bf16 gradients in buckets": Setting(
        sizes=(2, 1, 1), sections={"sync": BUCKETS | {"codec": "bf16"}}
    ),
    "three clusters that are joined": Setting(sizes=(1, 1, 1), joined=True),
    "2 + 2 ranks that are joined, two rails": Setting(sizes=(2, 2), joined=True),
    "2 + 1 ranks, ZeRO-3": Setting(sizes=(2, 1), deepspeed="zero3-fp32"),
    "2 + 1 ranks, DiLoCo": Setting(sizes=(2, 1), sections={"sync": DILOCO}),
    "2 + 2 ranks, two stages": Setting(sizes=(2, 2), deepspeed="pipeline2-zero1-fp32"),
    "2 + 2 ranks, two stages, gradients in buckets": Setting(
        sizes=(2, 2), deepspeed="pipeline2-zero1-fp32", sections={"sync": BUCKETS}
    ),
    "two clusters that keep their tokens, DiLoCo": Setting(
        sizes=(1, 1),
        sections={
            # Syncs are so rare that a lost cluster may rejoin before its peer notices.
            "sync": DILOCO | {"every": 400},
            **REPLICATED,
        },
    ),
    "2 + 1 ranks, frozen replicas, DiLoCo": Setting(
        sizes=(2, 1), sections={"sync": DILOCO, "experts": {"exchange": "replicas"}}
    ),
    "three clusters, asynchronous": Setting(
        sizes=(1, 1, 1),
        sections={"sync": {"strategy": "decoupled", "every": 6, "fragments": 2}, **REPLICATED},
    ),
}


class Run(ABC):
    """A running fleet that writes all its files under `home`."""

    def __init__(self, home: Path, setting: Setting, network: Network | None = None) -> None:
        self.setting = setting
        self.network = network
        self.home = home
        self.directory = home / "run"
        self.recipe = home / "recipe.yaml"
        self.recipe.write_text(yaml.safe_dump(recipe_of(home, setting, network)))
        self.moments = {name: InjectionPoints(home, name) for name in setting.names}
        self.deleted_rows: dict[tuple[str, str], list[dict[str, Any]]] = {}
        """The records of deleted logs, by cluster and log, which the checks still need."""
        self._started = 0
        """The number of commands started so far."""

    @property
    @abstractmethod
    def commands(self) -> list[psutil.Popen]:
        """The top-level `moe-fragment` processes that should be running."""

    @abstractmethod
    def command(self, cluster: str) -> psutil.Popen:
        """Return the top-level process that runs `cluster`."""

    @abstractmethod
    def begin(self, cluster: str) -> None:
        """Restart the command that runs `cluster`."""

    def start(self, *words: object) -> psutil.Popen:
        """Start a `moe-fragment` command with its output redirected to a file."""
        self._started += 1
        with (self.home / f"{self._started:03d}.output").open("wb") as log:
            return psutil.Popen(
                [sys.executable, "-m", MODULE, *map(str, words)],
                cwd=fleet.ROOT,
                env={**os.environ, HOME: str(self.home), "COLUMNS": "1000"},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
            )

    def output(self) -> str:
        """Return the concatenated output of all commands."""
        return "".join(path.read_text(errors="replace") for path in sorted(self.home.glob("*.output")))

    def processes(self, *words: str) -> list[psutil.Process]:
        """Return this fleet's processes whose command line contains all `words`."""
        result = []
        psutil.process_iter.cache_clear()  # process ids are reused
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error, OSError):
                if process.environ().get(HOME) == str(self.home) and set(words) <= set(process.cmdline()):
                    result.append(process)
        return result

    def ranks(self, cluster: str, *, launcher: bool = False) -> list[psutil.Process]:
        """Wait until a cluster is running and return its ranks, optionally with their launcher."""
        result: list[psutil.Process] = []

        def is_running() -> bool:
            running = self.processes(MODULE, "--recipe", cluster)
            result[:] = [each for each in running if launcher or _LAUNCHER not in each.cmdline()]
            return bool(result)

        self.until(is_running, f"cluster {cluster} runs")
        return result

    def steps(self, cluster: str, *, newest: bool = False) -> list[dict[str, Any]]:
        """Return a cluster's logged steps, or only the most recent ones."""
        return [row for row in self.rows(cluster, "metrics", newest=newest) if "loss" in row]

    def rows(self, cluster: str, log: str, *, newest: bool = False) -> list[dict[str, Any]]:
        """Return the complete records of one of a cluster's logs, or only the most recent ones."""
        path = self.directory / cluster / f"{log}.jsonl"
        deleted = [] if newest else self.deleted_rows.get((cluster, log), [])
        if not path.exists():
            return deleted
        with path.open("rb") as file:
            if newest and path.stat().st_size > _TAIL_BYTES:
                file.seek(-_TAIL_BYTES, os.SEEK_END)
                file.readline()
            return deleted + [json.loads(line) for line in file if line.endswith(b"\n")]

    def until(self, ready: Callable[[], Any], what: str) -> None:
        """Wait until `ready()` is true. Raise `RuntimeError` on timeout or if a command exits."""
        deadline = time.monotonic() + self.setting.patience_s
        while not ready():
            ended = any(command.poll() is not None for command in self.commands)
            if ended or time.monotonic() > deadline:
                how = "a command exited" if ended else f"timed out after {self.setting.patience_s:g} s"
                raise RuntimeError(f"waiting until {what}: {how}; last output:\n{self.output()[-1500:]}")
            time.sleep(0.1)

    def has_recovered(self, since_s: float) -> bool:
        """Return whether all clusters have trained on data in a common step since time `since_s`."""
        newest = [self.steps(name, newest=True)[-1:] for name in self.setting.names]
        return all(
            rows and rows[0]["time"] > since_s and rows[0]["tokens"] and not rows[0].get("absent")
            for rows in newest
        )

    def stop(self) -> list[str]:
        """Stop the fleet gracefully and return a message for each leaked process or port."""
        ours = self._ports()
        for commands in (self.commands[:-1], self.commands[-1:]):  # the coordinator last
            for command in commands:
                with contextlib.suppress(psutil.NoSuchProcess):
                    command.terminate()
            psutil.wait_procs(commands, timeout=self.setting.patience_s)
        _, alive = psutil.wait_procs(self.processes(), timeout=5.0)
        left = [f"leaked process {process.pid}: {' '.join(process.cmdline())}" for process in alive]
        for process in alive:
            process.kill()
        return left + [f"leaked port {port}" for port in sorted(ours & self._ports())]

    def _ports(self) -> set[int]:
        """Return the listening ports in the clusters' namespaces or, without namespaces, of the fleet's processes."""
        if self.network is None:
            return {port for process in self.processes() for port in _listening(process)}
        result = set()
        for namespace in self.network.namespaces:
            with inside(namespace):
                result |= _listening(psutil)
        return result


def _listening(owner: Any) -> set[int]:
    with contextlib.suppress(psutil.Error, OSError):
        return {each.laddr.port for each in owner.net_connections("tcp") if each.status == psutil.CONN_LISTEN}
    return set()


class Launched(Run):
    """A fleet started by a single `moe-fragment launch`."""

    def __init__(self, home: Path, setting: Setting) -> None:
        super().__init__(home, setting)
        self.begin("")

    @property
    def commands(self) -> list[psutil.Popen]:
        return [self._launch]

    def command(self, cluster: str) -> psutil.Popen:
        return self._launch

    def begin(self, cluster: str) -> None:
        self._launch = self.start("launch", self.recipe)

    def finish(self) -> list[str]:
        """Resume a stopped fleet for a few final steps and return an error message if that fails."""
        last = max(step for name in self.setting.names for step in saved_steps(self.directory / name)) + 5
        self._launch = self.start("launch", self.recipe, f"train.steps={last}")
        code = self._launch.wait(self.setting.patience_s)
        return [f"the final steps exited with code {code}: {self.output()[-1500:]}"] if code else []


class Joined(Run):
    """A fleet with one `moe-fragment join` per network namespace, and the coordinator in the first namespace."""

    def __init__(self, home: Path, setting: Setting, network: Network) -> None:
        super().__init__(home, setting, network)
        self._namespaces = dict(zip(setting.names, network.namespaces, strict=True))
        self._address = network.addresses[0]
        self.coordinate()
        self._joins = {name: self.join(name) for name in setting.names}

    @property
    def commands(self) -> list[psutil.Popen]:
        """The `join` processes followed by the coordinator, which is the shutdown order."""
        return [*self._joins.values(), self.coordinator]

    def command(self, cluster: str) -> psutil.Popen:
        return self._joins[cluster]

    def begin(self, cluster: str) -> None:
        self._joins[cluster] = self.join(cluster)

    def join(self, cluster: str, *changes: str) -> psutil.Popen:
        """Start `moe-fragment join` for a cluster with the given recipe overrides."""
        with inside(self._namespaces[cluster]):
            return self.start(
                "join", self.recipe, cluster, "--coordinator", f"{self._address}:{PORT}", *changes
            )

    def coordinate(self) -> None:
        """Start the coordinator."""
        words = ("--clusters", len(self.setting.sizes), "--host", self._address, "--port", PORT)
        with inside(self._namespaces[self.setting.names[0]]):
            self.coordinator = self.start("coordinator", *words)


@contextlib.contextmanager
def _disk(directory: Path) -> Iterator[None]:
    """Mount a small tmpfs at `directory` for the duration of the context."""
    directory.mkdir(parents=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK}", "faults", str(directory)], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", str(directory)], check=True)


@contextlib.contextmanager
def running(home: Path, setting: Setting) -> Iterator[Run]:
    """Run a fleet for the duration of the context."""
    with contextlib.ExitStack() as stack:
        for name in setting.names if setting.disks else ():
            stack.enter_context(_disk(home / "run" / name))
        if setting.joined:
            clusters = len(setting.sizes)
            pairs = itertools.permutations(range(clusters), 2)
            run: Run = Joined(
                home, setting, stack.enter_context(network(clusters, dict.fromkeys(pairs, LINK)))
            )
        else:
            run = Launched(home, setting)
        try:
            yield run
        finally:
            run.stop()


def recipe_of(home: Path, setting: Setting, network: Network | None) -> dict[str, Any]:
    """Build the recipe for a fleet under test."""
    recipe = yaml.safe_load((fleet.ROOT / "recipes" / "demo.yaml").read_text())
    recipe["model"]["config"] |= {"hidden_size": 32, "intermediate_size": 64, "moe_intermediate_size": 32}
    recipe["model"]["seed"] = setting.seed
    recipe["data"] = {"sequence_length": 32, "eval_sequences": 8}
    names = setting.names
    addresses = network.addresses if network is not None else ["localhost"] * len(names)
    return {
        **recipe,
        "name": "run",
        "out": str(home),
        "topology": {
            "clusters": [
                {"name": name, "processes": size, "address": address}
                for name, size, address in zip(names, setting.sizes, addresses, strict=True)
            ],
            "links": [
                {"between": list(pair), "bandwidth": "1 Gbit/s", "rtt": "10 ms"}
                for pair in itertools.combinations(names, 2)
            ],
        },
        "fabric": {"heartbeat_timeout": f"{setting.heartbeat_s:g} s", "backup_bandwidth_fraction": 0.5},
        "train": {
            "steps": setting.steps,
            "global_batch_size": BATCH,
            "gradient_accumulation_steps": ACCUMULATION,
            "learning_rate": 1e-3,
            "schedule": "constant",
            "eval_every": max(25, setting.merges_every),
            "checkpoint_every": SAVE_EVERY,
            "optimizer": setting.optimizer,
        },
        "deepspeed": str(fleet.ROOT / "ds_configs" / f"{setting.deepspeed}.json"),
        **setting.sections,
    }
