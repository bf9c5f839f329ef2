"""Starts, watches and kills the child processes of one check."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from moe_fragment.launch.preflight import CoordinatorProcess
from moe_fragment.launch.processes import Launcher, environment, local_launcher_command, stop
from moe_fragment.selftest.recipes import RECIPE
from moe_fragment.selftest.results import RECORDS
from moe_fragment.settings.recipe import Recipe
from moe_fragment.units import format_duration

WORKER = "moe_fragment.selftest.worker"
_POLL_S = 0.2
_PROGRESS_S = 20.0
_LOG_LINES = 20
_ENVIRONMENT = {"HF_HUB_OFFLINE": "1", "PYTHONFAULTHANDLER": "1"}


class WorkerError(RuntimeError):
    """A child process crashed or hung. `log` is the end of its output."""

    def __init__(self, message: str, launchers: Sequence[Launcher]) -> None:
        super().__init__(message)
        self.log = "\n".join(
            f"{launcher.cluster}: {line}"
            for launcher in launchers
            for line in launcher.output().splitlines()[-_LOG_LINES:]
            if line.strip()
        )


class Workers:
    """The child processes of one check, by name. `close` kills them.

    Args:
        directory: a new directory for their files.
        limit_s: time limit of the check.
        progress: receives a message periodically during a wait.
    """

    def __init__(self, directory: Path, limit_s: float, progress: Callable[[str], None]) -> None:
        directory.mkdir()
        self.directory = directory
        self._limit_s = limit_s
        self._progress = progress
        self._began_s = self._reported_s = time.monotonic()
        self._started: list[Launcher] = []
        self._watched: dict[str, Launcher] = {}
        self._coordinator: CoordinatorProcess | None = None

    def restart_clock(self) -> None:
        """Grant the full time limit to the next check that these processes run."""
        self._began_s = time.monotonic()

    def start(self, task: str, *arguments: str) -> None:
        """Run a task of `selftest.worker` in a single process, which is named after the task."""
        self._run(task, [sys.executable, "-m"], [task, *arguments], ranks=1)

    def start_cluster(self, task: str, recipe: Recipe, cluster: str, devices: Sequence[int | str]) -> None:
        """Run a task of `selftest.worker` on each rank of a cluster, through DeepSpeed's launcher."""
        path = self.directory / RECIPE
        if self._coordinator is None:
            self._coordinator = CoordinatorProcess(len(recipe.fleet().names), recipe.fabric)
        launcher = [*local_launcher_command(devices), "--no_local_rank", "--module"]
        self._run(cluster, launcher, [task, str(path), cluster, self._coordinator.address], len(devices))

    def _run(self, name: str, launcher: list[str], arguments: list[str], ranks: int) -> None:
        directory = self.directory / name
        variables = environment(secret=self._coordinator.secret if self._coordinator else "") | _ENVIRONMENT
        # Some containers enable TF32, which would exceed the fp32 tolerances.
        variables.pop("TORCH_ALLOW_TF32_CUBLAS_OVERRIDE", None)
        command = [*launcher, WORKER, str(directory), *arguments]
        self._started.append(Launcher.run(command, directory, name, ranks, variables))
        self._watched[name] = self._started[-1]

    def records(self, name: str) -> list[dict[str, Any]]:
        """Return the measurements that the named process or cluster has written so far."""
        path = self.directory / name / RECORDS
        lines = path.read_text(encoding="utf-8").split("\n") if path.exists() else []
        return [json.loads(line) for line in lines[:-1]]  # the last line is empty or incomplete

    def wait(self, goal: str, is_reached: Callable[[], object] | None = None) -> None:
        """Wait until `is_reached()` is true, or by default until all processes have exited successfully.

        `goal` completes the phrase "waiting for" in messages.

        Raises:
            WorkerError: a process failed or exited too early, or the time limit passed.
        """
        launchers = list(self._watched.values())
        while True:
            codes = [launcher.process.poll() for launcher in launchers]
            if is_reached() if is_reached else all(code == 0 for code in codes):
                return
            for launcher, code in zip(launchers, codes, strict=True):
                if code or (code == 0 and is_reached):
                    raise WorkerError(f"{launcher.cluster} exited: {launcher.cause().message}", [launcher])
            now_s = time.monotonic()
            elapsed = format_duration(now_s - self._began_s)
            if now_s - self._began_s > self._limit_s:
                raise WorkerError(
                    f"still waiting for {goal} after {elapsed}; raise --timeout if this host is slow",
                    launchers,
                )
            if now_s - self._reported_s > _PROGRESS_S:
                self._reported_s = now_s
                self._progress(f"  waiting for {goal} ({elapsed})")
            time.sleep(_POLL_S)

    def kill(self, cluster: str) -> None:
        """Send SIGKILL to all processes of a cluster, and stop treating its exit as a failure."""
        self._watched.pop(cluster).kill()

    def close(self) -> None:
        """Kill all processes. This leaves termination signals ignored, so call it inside `stop_on_signals`."""
        try:
            for launcher in self._started:
                launcher.kill()
        finally:
            stop(self._started)  # also finds a rank that was starting just now
            if self._coordinator is not None:
                self._coordinator.close()
