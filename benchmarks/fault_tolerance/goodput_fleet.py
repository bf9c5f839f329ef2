"""Small fleets whose clusters are killed and restarted on a schedule, for the goodput benchmark.

Each cluster is one rank with a tiny model that sleeps to simulate accelerator time, so the step time barely depends on
CPU contention. Ranks are forked from a process that has already imported torch, so they start within seconds.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import math
import multiprocessing
import os
import statistics
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import yaml

from benchmarks.fault_tolerance.fault_fleets import Setting, recipe_of
from moe_fragment.coordination import SECRET
from moe_fragment.launch.preflight import CoordinatorProcess
from moe_fragment.launch.processes import free_port
from moe_fragment.observe import RunLog
from moe_fragment.observe.outages import absent_experts, masked_steps, waits
from moe_fragment.run_directory import saved_steps
from moe_fragment.settings.fabric import FabricConfig

PATIENCE_S = 180.0
"""The timeout for all clusters to start training."""
SAVE_EVERY = 10
_PRELOAD = [
    "torch._dynamo",
    "transformers.models.qwen3_moe.modeling_qwen3_moe",
    "moe_fragment.train.trainer",
]


@dataclass(frozen=True)
class Away:
    """A period during which a cluster's machines are unavailable."""

    cluster: int
    from_s: float
    until_s: float


@dataclass(frozen=True, kw_only=True)
class Record:
    """The measurements of one fleet under an outage schedule."""

    tokens: int
    """The tokens trained on, excluding lost and repeated steps, and steps with masked experts."""
    masked_steps: int
    replica_steps: int
    """The steps in which frozen replicas served the experts of a lost cluster."""
    waited_s: float
    """The total length of the finished pauses for a lost cluster."""
    step_s: float
    """The median step time while all clusters were present."""
    absences: tuple[Away, ...]
    """The outages that actually occurred."""
    starts_s: tuple[float, ...]
    """The time from the end of each outage until the cluster read data again; infinite if it never did."""


class PreemptibleFleet:
    """A fleet that trains until closed, sleeping `pause_s` per forward, with `fabric.min_clusters` set to `least`."""

    def __init__(self, home: Path, setting: Setting, pause_s: float, least: int) -> None:
        self.names = setting.names
        recipe = recipe_of(home, setting, None)
        self._merges_every = recipe.get("sync", {}).get("every", 1)
        recipe["fabric"] = {"heartbeat_timeout": f"{setting.heartbeat_s:g} s", "min_clusters": least}
        recipe["train"] |= {"eval_every": 0, "checkpoint_every": SAVE_EVERY}
        self._recipe = home / "recipe.yaml"
        self._recipe.write_text(yaml.safe_dump(recipe))
        self._directory = home / "run"
        self._pause_s = pause_s
        config = FabricConfig.model_validate(recipe["fabric"])
        self._coordinator = CoordinatorProcess(len(self.names), config)
        self._context = multiprocessing.get_context("forkserver")
        self._context.set_forkserver_preload(_PRELOAD)
        self._started_s: dict[str, float] = {}
        self._ranks = {name: self._begin(name) for name in self.names}
        self._begun_s = 0.0
        self._due: list[Away] = []
        self._happened: list[Away] = []
        self._spares = False
        self._stops = least == len(self.names)
        self._ending: list[BaseProcess] = []
        """The ranks that must still save and exit before the whole fleet can restart."""

    def _begin(self, name: str) -> BaseProcess:
        log = self._directory / name / "launcher.log"
        log.parent.mkdir(parents=True, exist_ok=True)
        words = ["--recipe", str(self._recipe), "--cluster", name, "--coordinator", self._coordinator.address]
        arguments = (words, self._coordinator.secret, self._pause_s, log)
        rank = self._context.Process(target=_train, args=arguments, daemon=True)
        rank.start()
        self._started_s[name] = time.time()
        return rank

    def _steps(self, name: str) -> list[dict[str, Any]]:
        """Return the committed steps from a log that may still be growing."""
        path = self._directory / name / "metrics.jsonl"
        lines = path.read_text().splitlines(keepends=True) if path.exists() else []
        return [row for row in (json.loads(line) for line in lines if line.endswith("\n")) if "loss" in row]

    @property
    def is_ready(self) -> bool:
        """Whether all clusters are training and have saved a checkpoint."""
        newest = [self._steps(name)[-1:] for name in self.names]
        has_saved = all(saved_steps(self._directory / name) for name in self.names)
        return has_saved and all(rows and rows[0]["step"] > SAVE_EVERY for rows in newest)

    def output(self) -> str:
        """Return the tail of each rank's output."""
        logs = (self._directory / name / "launcher.log" for name in self.names)
        return "\n".join(log.read_text(errors="replace")[-1000:] for log in logs)

    def begin(self, schedule: Sequence[Away], *, spares: bool) -> None:
        """Start the outage schedule now. With `spares`, skip outages of clusters that are not training."""
        self._begun_s, self._spares = time.time(), spares
        self._due, self._happened = sorted(schedule, key=lambda away: away.from_s), []

    def poll(self) -> None:
        """Kill the clusters whose outage has begun and restart those whose machines are available."""
        now_s = time.time() - self._begun_s
        while self._due and self._due[0].from_s <= now_s:
            away = self._due.pop(0)
            name = self.names[away.cluster]
            if not self._spares or self._trains(name):
                self._happened.append(away)
                self._ranks[name].kill()
                if self._stops:
                    self._ending += [self._ranks[other] for other in self.names if self._trains(other)]
        if any(rank.is_alive() for rank in self._ending):
            return
        self._ending = []
        gone = {self.names[away.cluster] for away in self._happened if away.until_s > now_s}
        for name in self.names:
            if name not in gone and not self._ranks[name].is_alive():
                self._ranks[name] = self._begin(name)

    def _trains(self, name: str) -> bool:
        """Return whether the cluster has taken a step since it last started."""
        rows = self._steps(name)
        return self._ranks[name].is_alive() and bool(rows) and rows[-1]["time"] > self._started_s[name]

    def record(self, seconds: float) -> Record:
        """Return the measurements for the first `seconds` of the schedule."""
        end_s = self._begun_s + seconds
        goes_back = self._stops and not all(map(self._trains, self.names))
        tokens, steps_s, starts_s = 0, list[float](), dict[Away, float]()
        log, measured = RunLog(self._directory), set[int]()
        masked, absent = set(masked_steps(log)), absent_experts(log)
        for cluster, name in enumerate(self.names):
            steps = self._steps(name)
            rows = [row for row in steps if self._begun_s <= row["time"] < end_s]
            before = {row["step"] for row in steps if row["time"] < self._begun_s}
            taken = counted(rows)
            for step in before:  # a rollback may have repeated these steps
                taken.pop(step, None)
            if goes_back and taken:
                written = min(max(saved_steps(self._directory / each), default=0) for each in self.names)
                saved = min(written, max(taken) - max(taken) % SAVE_EVERY)
                taken = {step: row for step, row in taken.items() if step <= saved}
            for away in (away for away in self._happened if away.cluster == cluster):
                lost_s, back_s = self._begun_s + away.from_s, self._begun_s + away.until_s
                last = max((step for step, row in taken.items() if row["time"] < lost_s), default=0)
                merged = last - last % self._merges_every
                for step in range(merged + 1, last + 1):
                    taken.pop(step, None)
                again = (row["time"] for row in rows if row["time"] > back_s and row["tokens"])
                starts_s[away] = next(again, math.inf) - back_s
            tokens += sum(row["tokens"] for step, row in taken.items() if step not in masked)
            measured.update(taken)
            steps_s += [
                later["time"] - earlier["time"]
                for earlier, later in itertools.pairwise(rows)
                if not earlier.get("absent") and not later.get("absent")
            ]
        return Record(
            tokens=tokens,
            masked_steps=len(measured & masked),
            replica_steps=len(measured.intersection(absent.loc[absent["replicas"], "step"])),
            waited_s=sum(wait.seconds or 0.0 for wait in waits(log)),
            step_s=statistics.median(steps_s),
            absences=tuple(self._happened),
            starts_s=tuple(starts_s[away] for away in self._happened),
        )

    def close(self) -> None:
        """Kill all ranks and stop the coordinator."""
        for rank in self._ranks.values():
            rank.kill()
            rank.join()
        self._coordinator.close()


@contextlib.contextmanager
def training(
    home: Path, setting: Setting, pause_s: float, least: Mapping[str, int]
) -> Iterator[dict[str, PreemptibleFleet]]:
    """Run one fleet per `min_clusters` value in `least`, and yield them once all are training."""
    with contextlib.ExitStack() as stack:
        fleets = {}
        for label, enough in least.items():
            (home / label).mkdir()
            fleets[label] = PreemptibleFleet(home / label, setting, pause_s, enough)
            stack.callback(fleets[label].close)
        deadline = time.monotonic() + PATIENCE_S
        while not all(fleet.is_ready for fleet in fleets.values()):
            if time.monotonic() > deadline:
                output = "\n".join(fleet.output() for fleet in fleets.values())
                raise RuntimeError(
                    f"not all clusters started training within {PATIENCE_S:g} s; output:\n{output}"
                )
            time.sleep(0.2)
        yield fleets


def counted(rows: Sequence[dict[str, Any]]) -> dict[int, dict[str, Any]]:
    """Return the logged steps by number, without those that a rollback undid."""
    taken: dict[int, dict[str, Any]] = {}
    for row in rows:
        for step in [step for step in reversed(taken) if step >= row["step"]]:
            del taken[step]
        taken[row["step"]] = row
    return taken


def _train(words: Sequence[str], secret: str, pause_s: float, log: Path) -> None:
    """Run one rank."""
    with log.open("ab") as output:
        os.dup2(output.fileno(), 1)
        os.dup2(output.fileno(), 2)
    world = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "LOCAL_SIZE": "1", "MASTER_ADDR": "localhost"}
    os.environ.update(world, MASTER_PORT=str(free_port()), **{SECRET: secret})
    import torch
    import tqdm
    from torch.nn.modules.module import register_module_forward_pre_hook

    from moe_fragment.models import FragmentMoeForCausalLM
    from moe_fragment.train.main import main

    def compute(module: Any, _arguments: Any) -> None:
        if isinstance(module, FragmentMoeForCausalLM):
            time.sleep(pause_s)

    tqdm.tqdm.set_lock(threading.RLock())  # tqdm's default lock leaks a semaphore when the rank is killed
    torch.set_num_threads(1)
    register_module_forward_pre_hook(compute)
    main([*words])
