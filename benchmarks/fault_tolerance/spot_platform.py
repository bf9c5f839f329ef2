"""A stand-in for SkyPilot or Kubernetes: runs `moe-fragment join` on machines with empty disks, and replaces them."""

from __future__ import annotations

import contextlib
import json
import signal
import time
from collections import Counter
from pathlib import Path
from typing import Any

import psutil

from moe_fragment.launch.platforms.deployment import MAX_RESTARTS
from moe_fragment.launch.preemption import LEFT
from moe_fragment.launch.restart_policy import BAD_INPUT
from moe_fragment.launch.startup_phases import phase_of
from tests.fleet.commands import Command, processes_in
from tests.warm import warm

CLUSTERS = ("ada", "bob", "cyd")
RUN = "run"
PACE_FILE = "SPOT_PACE_FILE"
"""The variable that names the file with the idle seconds per step."""


class CampaignError(Exception):
    """The run has violated an invariant, or cannot finish without a person."""


def command(home: Path, *words: object, **variables: str) -> Command:
    """Start a `moe-fragment` command from the campaign's own fork server."""
    server = warm("benchmarks.fault_tolerance.spot_pace")
    return Command(home, "moe-fragment", *words, cold=True, **server, **variables)


class Machine:
    """One instance of a cluster. It works in the new directory `home`, which no other machine reads."""

    def __init__(self, home: Path, cluster: str, recipe: Path, pace_file: Path) -> None:
        home.mkdir()
        self.home = home
        self.directory = home / "runs" / RUN / cluster
        self.started_at = time.time()
        self.is_reclaimed = False
        paths = (f"out={home / 'runs'}", f"data.cache_dir={home / 'cache'}")
        variables = {"HOME": str(home), PACE_FILE: str(pace_file)}
        self.join = command(home, "join", recipe, cluster, *paths, **variables)

    @property
    def exit_code(self) -> int | None:
        """The exit code of `join`, or None while it runs."""
        return self.join.process.poll()

    @property
    def phase(self) -> int:
        """The latest startup phase that the rank has reached, or -1 before it is launched."""
        log = self.directory / "launcher.log"
        return phase_of(log.read_text(errors="replace")) if log.exists() else -1

    @property
    def step(self) -> int:
        """The last step that this machine has trained, or 0."""
        rows = self.rows("metrics")
        return int(rows[-1]["step"]) if rows else 0

    def rows(self, log: str) -> list[dict[str, Any]]:
        """Return what this machine has added to a log, without the rows that it restored from the bucket."""
        rows = []
        with contextlib.suppress(FileNotFoundError):
            for line in (self.directory / f"{log}.jsonl").read_bytes().splitlines():
                with contextlib.suppress(ValueError):  # the line is being written
                    rows.append(json.loads(line))
        return [row for row in rows if "step" in row and row["time"] > self.started_at]

    def events(self, kind: str) -> list[dict[str, Any]]:
        """Return this machine's events of one kind."""
        return [event for event in self.rows("events") if event["kind"] == kind]

    def kill(self) -> None:
        """Kill all processes of the machine. They are suspended first, so that none reacts to another's death."""
        while processes := processes_in(self.home):
            for number in (signal.SIGSTOP, signal.SIGKILL):
                for process in processes:
                    with contextlib.suppress(psutil.NoSuchProcess):
                        process.send_signal(number)
        self.join.process.wait()


class Platform:
    """Keeps one machine per cluster running until its `join` succeeds, with the retry rules of generated jobs."""

    def __init__(self, home: Path, recipe: Path) -> None:
        self._home = home
        self._recipe = recipe
        self._pace_file = home / "pace"
        self.machines: list[Machine] = []
        """All machines so far, oldest first."""
        self.running: dict[str, Machine] = {}
        self.unavailable: set[str] = set()
        """The clusters for which there is no capacity at the moment."""
        self.succeeded: set[str] = set()
        self.requested_restarts = 0
        """How often an undisturbed machine exited with the code that platforms always retry."""
        self.failures: Counter[str] = Counter()
        """The exits that count against each cluster's retry limit."""

    def note(self, message: str) -> None:
        """Add a line to the run's timeline."""
        with (self._home / "timeline.log").open("a") as log:
            log.write(f"{time.time():.1f} {message}\n")

    def set_pace(self, idle_s: float) -> None:
        """Set the idle time of each step."""
        staged = self._pace_file.with_suffix(".new")
        staged.write_text(str(idle_s))
        staged.replace(self._pace_file)

    def reclaim(self, cluster: str, number: signal.Signals) -> None:
        """Preempt (SIGTERM) or kill (SIGKILL) a cluster's machine, and make the cluster `unavailable`."""
        machine = self.running[cluster]
        machine.is_reclaimed = True
        self.unavailable.add(cluster)
        if number == signal.SIGKILL:
            machine.kill()
        else:
            machine.join.process.send_signal(number)
        self.note(f"{number.name} to {machine.home.name} in phase {machine.phase}, step {machine.step}")

    def poll(self) -> None:
        """Remove the machines whose `join` has exited, and start the missing ones."""
        for cluster in CLUSTERS:
            if cluster in self.running and self.running[cluster].exit_code is not None:
                self._remove(cluster)
            if cluster not in {*self.running, *self.unavailable, *self.succeeded}:
                home = self._home / f"{len(self.machines):02d}-{cluster}"
                self.running[cluster] = Machine(home, cluster, self._recipe, self._pace_file)
                self.machines.append(self.running[cluster])
                self.note(f"started {home.name}")

    def _remove(self, cluster: str) -> None:
        machine = self.running.pop(cluster)
        machine.kill()
        code = machine.exit_code
        self.note(f"{machine.home.name} exited with code {code} at step {machine.step}")
        if code == 0:
            self.succeeded.add(cluster)
        elif machine.is_reclaimed and code in (LEFT, -signal.SIGKILL, -signal.SIGTERM):
            return
        elif code == LEFT:
            self.requested_restarts += 1
        else:
            self.failures[cluster] += 1
            if code == BAD_INPUT or self.failures[cluster] > MAX_RESTARTS:
                raise CampaignError(f"the job of {machine.home.name} has failed:\n{machine.join.output}")

    def close(self) -> None:
        """Kill the remaining machines."""
        for machine in self.running.values():
            machine.kill()
