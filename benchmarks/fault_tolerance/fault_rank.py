"""An instrumented trainer whose ranks can be paused at fault-injection points.

When a request file names an injection point, the first rank of the cluster to reach it stops itself with SIGSTOP until
the benchmark resumes it. Every rank also logs which sequences it reads in each step.

Running this module with `launch RECIPE` or `join ...` runs that `moe-fragment` command with instrumented ranks.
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
"""The environment variable that names the directory of request files. It also marks the fleet's processes."""
MODULE = "benchmarks.fault_tolerance.fault_rank"
_STOPS_WITHIN_S = 1.0
TOKENS, VOTE, MERGE, EVALUATION, CHECKPOINT, REJOIN = MOMENTS = (
    "token all-to-all",
    "commit vote",
    "trunk sync",
    "evaluation",
    "checkpoint save",
    "rejoin",
)
"""The injection points at which a rank can be paused."""


class InjectionPoints:
    """Pauses a rank of `cluster` at an injection point, using request files in `home`."""

    def __init__(self, home: Path, cluster: str) -> None:
        self._asked = home / f"{cluster}.moment"
        self._answered = home / f"{cluster}.caught"

    def ask(self, moment: str, exchange: int = 0) -> None:
        """Pause the first rank that reaches `moment`; a non-zero `exchange` selects that all-to-all of the step."""
        self._answered.unlink(missing_ok=True)
        self._asked.write_text(f"{exchange} {moment}")

    def forget(self) -> psutil.Process | None:
        """Cancel the request and return the rank that has already paused, if any."""
        self._asked.unlink(missing_ok=True)
        deadline = time.monotonic() + _STOPS_WITHIN_S
        while self._answered.exists() and self.caught() is None and time.monotonic() < deadline:
            time.sleep(0.002)
        return self.caught()

    def caught(self) -> psutil.Process | None:
        """Return the paused rank, if any."""
        try:
            output = self._answered.read_text()
            process = (
                psutil.Process(int(output)) if output.isdigit() else None
            )  # the pid may not be written yet
            return process if process and process.status() == psutil.STATUS_STOPPED else None
        except FileNotFoundError, psutil.NoSuchProcess:
            return None

    def reach(self, moment: str, exchange: int = 0) -> None:
        """Pause the calling rank if this injection point was requested."""
        try:
            wanted, _, what = self._asked.read_text().partition(" ")
            if what != moment or int(wanted) not in (0, exchange):
                return
            self._asked.rename(self._answered)  # atomic, so only one rank succeeds
        except FileNotFoundError, ValueError:
            return
        self._answered.write_text(str(os.getpid()))
        os.kill(os.getpid(), signal.SIGSTOP)


def reads(home: Path, cluster: str) -> dict[int, set[tuple[str, int]]]:
    """Return the partition and position of each sequence that a cluster read in its latest attempt at each step."""
    result: dict[int, set[tuple[str, int]]] = {}
    attempts: dict[int, float] = {}
    for path in home.glob(f"{cluster}-*.reads"):
        rows = [*map(json.loads, path.read_text().splitlines())]
        # A step that is retried without a lost cluster reads other sequences.
        last_tries = {(attempt, step): number for attempt, step, number, *_ in rows}
        for attempt, step, number, partition, first, count in rows:
            if attempt > attempts.get(step, 0.0):
                attempts[step] = attempt
                result[step] = set()
            if attempt == attempts[step] and number == last_tries[attempt, step]:
                result[step] |= {(partition, position) for position in range(first, first + count)}
    return result


def train() -> None:
    """Run one instrumented rank."""
    with heavy_imports():
        from moe_fragment.checkpoint import format as checkpoint
        from moe_fragment.data.mixture import ClusterData
        from moe_fragment.fabric.rails import Rail
        from moe_fragment.runtime.data_plan import RunData
        from moe_fragment.sync import buckets
        from moe_fragment.sync.asynchronous.strategy import AsyncCatchUp
        from moe_fragment.sync.local_steps.catch_up import DiLoCoCatchUp
        from moe_fragment.train.evaluation import HeldOutEvaluator
        from moe_fragment.train.main import arguments, main
    home = Path(os.environ[HOME])
    cluster = arguments().parse_args().cluster
    moments = InjectionPoints(home, cluster)
    post = Rail.post
    evaluate = HeldOutEvaluator.evaluate
    save = checkpoint._write_part
    batches = RunData.read
    sequences = ClusterData.sequences
    give = DiLoCoCatchUp._send_chunks
    attempt = psutil.Process(os.getppid()).create_time()  # the launcher's start time identifies the attempt
    at = {"step": 0, "try": 0, "evaluates": 0}
    log = (home / f"{cluster}-{os.environ['LOCAL_RANK']}.reads").open("a", buffering=1)

    def posting(rail: Any, kind: str, send_C: Any, channel: str, *more: Any, **options: Any) -> Any:
        moment = MERGE if channel == "trunk" else VOTE if kind == "verdict" else TOKENS
        if at["evaluates"]:
            moment = EVALUATION
        elif channel == "heal":
            moment = REJOIN if options.get("to") != () else ""  # only the state's sender pauses
        moments.reach(moment, rail._sequence + 1)
        return post(rail, kind, send_C, channel, *more, **options)

    def giving(*arguments: Any) -> None:
        moments.reach(REJOIN)
        give(*arguments)

    def telling(_catch_up: AsyncCatchUp) -> None:
        moments.reach(REJOIN)  # the only part of an asynchronous rejoin that is specific to the donor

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
        at["step"] = source.progress.step + 1
        at["try"] += 1
        return batches(source, *arguments)

    def reading(data: Any, start: int, count: int) -> Any:
        log.write(f"{json.dumps([attempt, at['step'], at['try'], data.cluster, start, count])}\n")
        return sequences(data, start, count)

    for owner, name, watched in (
        (Rail, "post", posting),
        (DiLoCoCatchUp, "_send_chunks", giving),
        (AsyncCatchUp, "metadata", telling),
        (HeldOutEvaluator, "evaluate", evaluating),
        (checkpoint, "_write_part", saving),
        (RunData, "read", next_batches),
        (ClusterData, "sequences", reading),
    ):
        setattr(owner, name, watched)
    vars(buckets)["MIN_BUCKET_ELEMENTS"] = 1  # The small model would otherwise have only one gradient bucket.
    main()


def command() -> None:
    """Run the `moe-fragment` CLI so that its launchers start instrumented ranks."""
    from moe_fragment.launch import processes

    training = processes.rank_arguments

    def caught(*arguments: Any) -> list[str]:
        return [MODULE if word == "moe_fragment.train" else word for word in training(*arguments)]

    setattr(processes, "rank_arguments", caught)  # noqa: B010 (before `join` imports it)
    from moe_fragment.cli import main

    main()


if __name__ == "__main__":
    train() if "--recipe" in sys.argv else command()
