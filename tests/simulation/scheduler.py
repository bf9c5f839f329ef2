"""Virtual time, and machines and processes that run in it.

A task is a generator. It yields a duration to sleep, or a condition with a timeout, and then receives whether the
condition holds.
"""

from __future__ import annotations

import heapq
import itertools
import random
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import Any

type Task[T] = Generator[float | tuple[Callable[[], object], float], Any, T]

HEARTBEAT_S = 12.0
"""The heartbeat timeout. Every other duration of the simulation is related to it."""


@dataclass
class Machine:
    """A host. Each fault lasts until the given time."""

    frozen_until_s: float = 0.0
    no_reads_until_s: float = 0.0
    no_writes_until_s: float = 0.0
    hangs_until_s: float = 0.0
    """Until then, requests that fail hang instead of returning an error, and a write may land much later."""
    stale_until_s: float = 0.0
    """Until then, listings lack the newest objects."""
    no_coordinator_until_s: float = 0.0
    split_until_s: float = 0.0
    """Until then, the machine reaches only the clusters on its `side`."""
    side: int = 0


class Scheduler:
    """Runs events in the order of their virtual times. All randomness of a history comes from `rng`."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.now_s = 0.0
        self._events: list[tuple[float, int, Process, Callable[..., None], tuple[Any, ...]]] = []
        self._numbers = itertools.count()
        self.outside = Process(self, Machine())
        """The owner of the events that no fault can stop."""

    def now(self) -> float:
        return self.now_s

    def schedule(
        self, delay_s: float, process: Process, action: Callable[..., None], *arguments: Any
    ) -> None:
        heapq.heappush(self._events, (self.now_s + delay_s, next(self._numbers), process, action, arguments))

    def run(self, is_done: Callable[[], bool], until_s: float) -> None:
        """Run until `is_done()`, or until `until_s`. A frozen machine's events wait, and a dead process has none."""
        events = self._events
        while events and events[0][0] <= until_s and not is_done():
            time_s, _, process, action, arguments = heapq.heappop(events)
            if not process.is_alive:
                continue
            self.now_s = time_s
            if (thaw_s := process.machine.frozen_until_s) > time_s:
                heapq.heappush(events, (thaw_s, next(self._numbers), process, action, arguments))
            else:
                action(*arguments)


class Process:
    """A set of tasks on one machine, which end together."""

    def __init__(self, scheduler: Scheduler, machine: Machine) -> None:
        self.scheduler = scheduler
        self.machine = machine
        self.is_alive = True
        self._waits: dict[Task[Any], tuple[Callable[[], object], float]] = {}

    def after(self, delay_s: float, action: Callable[..., None], *arguments: Any) -> None:
        self.scheduler.schedule(delay_s, self, action, *arguments)

    def spawn(self, task: Task[Any]) -> None:
        self.after(0.0, self._resume, task, None)

    def notify(self) -> None:
        """Wake the tasks whose conditions now hold."""
        for task, wait in [*self._waits.items()]:
            if wait[0]():
                del self._waits[task]
                self.after(0.0, self._resume, task, True)

    def _resume(self, task: Task[Any], value: bool | None) -> None:
        try:
            wait = task.send(value)
            while isinstance(wait, tuple) and wait[0]():
                wait = task.send(True)
        except StopIteration:
            return
        if isinstance(wait, tuple):
            self._waits[task] = wait
            self.after(wait[1], self._time_out, task, wait)
        else:
            self.after(wait, self._resume, task, None)

    def _time_out(self, task: Task[Any], wait: object) -> None:
        if self._waits.get(task) is wait:
            del self._waits[task]
            self._resume(task, False)
