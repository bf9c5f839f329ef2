"""A stand-in for SkyPilot or Kubernetes: runs `moe-fragment join` on machines with empty disks, and replaces them."""

from __future__ import annotations

import signal
import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path

from moe_fragment.launch.platforms.deployment import MAX_RESTARTS
from moe_fragment.launch.preemption import LEFT
from moe_fragment.launch.restart_policy import BAD_INPUT
from tests.fleet.spot import Machine


class CampaignError(Exception):
    """The run has violated an invariant, or cannot finish without a person."""


class Platform:
    """Keeps one machine per cluster running until its `join` succeeds, with the retry rules of generated jobs.

    `start` starts a new machine of the given cluster.
    """

    def __init__(self, home: Path, clusters: Sequence[str], start: Callable[[str], Machine]) -> None:
        self._home = home
        self._start = start
        self._idle_s = 0.0
        self.clusters = clusters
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
        """Set the idle time of each step. Without it, a tiny run would end before a replacement has started."""
        if idle_s != self._idle_s:
            self._idle_s = idle_s
            for machine in self.running.values():
                machine.control(idle_s=idle_s)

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
        for cluster in self.clusters:
            if cluster in self.running and self.running[cluster].exit_code is not None:
                self._remove(cluster)
            if cluster not in {*self.running, *self.unavailable, *self.succeeded}:
                machine = self._start(cluster)
                machine.control(idle_s=self._idle_s)
                self.running[cluster] = machine
                self.machines.append(machine)
                self.note(f"started {machine.home.name}")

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
