"""Ranks that can be caught at a moment, for `benchmarks.fault_tolerance.faults`.

Like `moe_fragment.train`, with two differences. Where a file says at which moment a rank of a cluster is to stand
still, the first that comes there stops itself (SIGSTOP), until whoever has waited for that lets it go on. And each rank
writes down which sequences it reads for which step.

`python -m benchmarks.fault_tolerance.fault_rank launch RECIPE` is `moe-fragment launch RECIPE` with such ranks, and so is `join`.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from pathlib import Path
from typing import Any

import psutil

from moe_fragment.import_speedup import heavy_imports

HOME = "FAULTS_HOME"
"""Environment variable: the directory of `Moments`. All that a fleet starts has it."""
MODULE = "benchmarks.fault_tolerance.fault_rank"
_STOPS_WITHIN_S = 1.0
TOKENS, VERDICT, MERGE, EVALUATION, CHECKPOINT, WELCOME = MOMENTS = (
    "tokens travel",
    "clusters vote",
    "trunks come together",
    "it evaluates",
    "it saves",
    "a cluster is welcomed",
)
"""What a rank may be at."""


class Moments:
    """Files by which a rank is caught.

    Args:
        home: where they are.
        cluster: whose ranks.
    """

    def __init__(self, home: Path, cluster: str) -> None:
        self._asked, self._answered = home / f"{cluster}.moment", home / f"{cluster}.caught"

    def ask(self, moment: str, exchange: int = 0) -> None:
        """Have the first rank stand still that comes to this moment; in exchange `exchange` of a step, if not 0."""
        self._answered.unlink(missing_ok=True)
        self._asked.write_text(f"{exchange} {moment}")

    def forget(self) -> psutil.Process | None:
        """Nobody is to stand still any more but who does already, which is returned."""
        self._asked.unlink(missing_ok=True)
        deadline = time.monotonic() + _STOPS_WITHIN_S
        while self._answered.exists() and self.caught() is None and time.monotonic() < deadline:
            time.sleep(0.002)
        return self.caught()

    def caught(self) -> psutil.Process | None:
        """The rank that stands still, if there is one."""
        try:
            said = self._answered.read_text()
            process = psutil.Process(int(said)) if said.isdigit() else None  # else it has not written it yet
            return process if process and process.status() == psutil.STATUS_STOPPED else None
        except (FileNotFoundError, psutil.NoSuchProcess):
            return None

    def reach(self, moment: str, exchange: int = 0) -> None:
        """This rank is there."""
        try:
            wanted, _, what = self._asked.read_text().partition(" ")
            if what != moment or int(wanted) not in (0, exchange):
                return
            self._asked.rename(self._answered)  # which only one can
        except (FileNotFoundError, ValueError):
            return
        self._answered.write_text(str(os.getpid()))
        os.kill(os.getpid(), signal.SIGSTOP)


def reads(home: Path, cluster: str) -> dict[int, set[int]]:
    """Numbers of the sequences that a cluster has read for each step, the last time that it took it."""
    found: dict[int, set[int]] = {}
    lives: dict[int, float] = {}
    for path in home.glob(f"{cluster}-*.reads"):
        for line in path.read_text().splitlines():
            life, step, first, count = json.loads(line)
            if life > lives.get(step, 0.0):
                lives[step], found[step] = life, set()
            if life == lives[step]:
                found[step] |= set(range(first, first + count))
    return found


def train() -> None:
    """One rank."""
    with heavy_imports():
        from moe_fragment.checkpoint import format as checkpoint
        from moe_fragment.data.mixture import ClusterData
        from moe_fragment.fabric.rails import Rail
        from moe_fragment.fault_tolerance.catch_up_diloco import ArrivalsApart
        from moe_fragment.fault_tolerance.live_state import Live
        from moe_fragment.train.batches import RecipeBatches
        from moe_fragment.train.evaluation import HeldOutEvaluator
        from moe_fragment.train.main import arguments, main
    home, cluster = Path(os.environ[HOME]), arguments().parse_args().cluster
    moments = Moments(home, cluster)
    post, evaluate, save = Rail.post, HeldOutEvaluator.evaluate, checkpoint._write_part
    batches, sequences = RecipeBatches.read, ClusterData.sequences
    give, state_of = ArrivalsApart._give, Live.of
    life = psutil.Process(os.getppid()).create_time()  # of the launcher, which all ranks of the cluster have
    at = {"step": 0, "evaluates": 0}
    log = (home / f"{cluster}-{os.environ['LOCAL_RANK']}.reads").open("a", buffering=1)

    def posting(rail: Any, kind: str, send_C: Any, channel: str, *more: Any, **options: Any) -> Any:
        moment = MERGE if channel == "trunk" else VERDICT if kind == "verdict" else TOKENS
        if at["evaluates"]:
            moment = EVALUATION
        elif channel == "heal":
            moment = WELCOME if options.get("to") != () else ""  # of those who take part, who gives
        moments.reach(moment, rail._sequence + 1)
        return post(rail, kind, send_C, channel, *more, **options)

    def giving(*arguments: Any) -> None:
        moments.reach(WELCOME)
        give(*arguments)

    def telling(*arguments: Any) -> Live:
        if any(getattr(each, "asynchronous", None) for each in arguments):  # who gives nothing else
            moments.reach(WELCOME)
        return state_of(*arguments)

    def evaluating(*arguments: Any, **options: Any) -> Any:
        at["evaluates"] = 1
        try:
            return evaluate(*arguments, **options)
        finally:
            at["evaluates"] = 0

    def saving(*arguments: Any) -> Any:
        written = save(*arguments)
        moments.reach(CHECKPOINT)
        return written

    def next_batches(source: Any, *arguments: Any) -> Any:
        at["step"] = source._fleet.progress.step + 1
        return batches(source, *arguments)

    def reading(data: Any, start: int, count: int) -> Any:
        log.write(f"{json.dumps([life, at['step'], start, count])}\n")
        return sequences(data, start, count)

    for owner, name, watched in (
        (Rail, "post", posting),
        (ArrivalsApart, "_give", giving),
        (Live, "of", staticmethod(telling)),
        (HeldOutEvaluator, "evaluate", evaluating),
        (checkpoint, "_write_part", saving),
        (RecipeBatches, "read", next_batches),
        (ClusterData, "sequences", reading),
    ):
        setattr(owner, name, watched)
    main()


def command() -> None:
    """`moe-fragment`, whose launchers start this module."""
    from moe_fragment.launch import processes

    training = processes.training

    def caught(*arguments: Any) -> list[str]:
        return [MODULE if word == "moe_fragment.train" else word for word in training(*arguments)]

    setattr(processes, "training", caught)  # noqa: B010 (before `join` takes the name)
    from moe_fragment.cli import main

    main()


if __name__ == "__main__":
    train() if "--recipe" in sys.argv else command()
