"""One history of a fleet under random faults. `python -m tests.simulation.history SEED` prints what happens in it."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable
from dataclasses import replace

from moe_fragment.catalog.restore import restorable_states
from tests.simulation.audit import Audit, Violation
from tests.simulation.cluster import STEP_S, Attempt, Recipe, Run
from tests.simulation.control import ControlPlane
from tests.simulation.scheduler import HEARTBEAT_S, Machine, Scheduler
from tests.simulation.storage import Bucket

_CLUSTER_COUNTS = (2, 2, 2, 2, 3, 3, 3, 4, 4, 5, 6, 7, 8)
_EPOCHS = 2
_STEPS = 12
_DEADLINE_S = 200 * HEARTBEAT_S


class Stall(Violation):
    """The run has not finished long after the last fault."""


class History:
    """A fleet, the platform that restarts its clusters, and the faults that `seed` selects."""

    def __init__(self, seed: int, report: Callable[[str], None] = lambda _: None) -> None:
        self._scheduler = Scheduler(seed)
        self._rng = self._scheduler.rng
        self._report = report
        self.counts: Counter[str] = Counter()
        """How often each kind of fault has occurred."""
        self._names = [f"c{index}" for index in range(self._rng.choice(_CLUSTER_COUNTS))]
        self._uses_store = self._rng.random() < 0.6
        shares = self._draw_shares()
        examples = sum(shares.values()) * _STEPS // _EPOCHS
        self._recipe = Recipe(shares, examples, _STEPS, starts_alone=self._rng.random() < 0.6)
        self._plane = ControlPlane(self._scheduler, self._names, uses_store=self._uses_store)
        self._audit = Audit(examples, _EPOCHS)
        self._bucket = Bucket(self._check_export)
        self._run = Run(self._plane, self._bucket, self._audit, {}, self._on_vote)
        self._machines = {name: Machine() for name in self._names}
        self._running: list[Attempt] = []
        self._pending = 0
        """The number of faults and launches that are still to come."""
        self._late_faults = self._rng.randrange(3)

    def run(self) -> None:
        """Run until every cluster has exited for good, or raise a `Violation`."""
        self._note(f"{len(self._names)} clusters")
        self._note("object store" if self._uses_store else "TCP coordinator")
        for name in self._names:
            self._later(self._rng.random() * STEP_S, self._launch, name, self._machines[name])
        for _ in range(self._rng.randint(1, 5)):
            self._later(self._rng.uniform(0.5, 6.0) * HEARTBEAT_S, self._inject)
        self._scheduler.run(lambda: not (self._running or self._pending), _DEADLINE_S)
        if self._running or self._pending or not self._bucket.is_finished(self._recipe.settings):
            raise Stall("the run has not finished")
        self._audit.finish(self._bucket.export())

    def _draw_shares(self) -> dict[str, int]:
        """Divide a batch of a fixed size as random rank counts would."""
        extra = Counter(self._rng.choices(self._names, k=len(self._names)))
        return {name: 1 + extra[name] for name in self._names}

    def _note(self, event: str, detail: object = "") -> None:
        self.counts[event] += 1
        self._report(f"{self._scheduler.now_s:7.1f} s  {event} {detail}")

    def _later(self, delay_s: float, action: Callable[..., None], *arguments: object) -> None:
        def act() -> None:
            self._pending -= 1
            action(*arguments)

        self._pending += 1
        self._scheduler.outside.after(delay_s, act)

    def _launch(self, name: str, machine: Machine, *, checks_bucket: bool = True) -> None:
        if machine is not self._machines[name]:
            return  # the machine was replaced
        if not (checks_bucket and self._bucket.is_finished(self._recipe.settings)):
            self._running.append(Attempt(self._run, self._recipe, name, machine, self._on_exit))
            self._note("launch", self._running[-1].id)

    def _on_exit(self, attempt: Attempt) -> None:
        self._running.remove(attempt)
        self._note("exit", f"{attempt.id}: {attempt.failure or 'finished'}")
        self._later(self._rng.uniform(1.0, HEARTBEAT_S), self._launch, attempt.cluster, attempt.host.machine)

    def _check_export(self) -> None:
        if self._audit.result is not None:
            self._audit.check_export(self._bucket.export())

    def _on_vote(self, attempt: Attempt) -> None:
        if attempt.is_last_step and self._late_faults and self._rng.random() < 0.3:
            self._late_faults -= 1
            self._later(self._rng.random() * 0.5, self._inject, attempt.cluster)

    def _inject(self, cluster: str | None = None) -> None:
        faults = [
            self._preempt,
            self._freeze,
            self._replace,
            self._deny_store,
            self._restart_all,
            self._strand,
        ]
        if self._uses_store:
            faults += [self._deny_store, self._deny_store, self._lag_listings]
        else:
            faults += [self._split, self._cut_coordinator, self._restart_coordinator]
        end_s = self._scheduler.now_s + self._rng.choice(
            (0.5, 1.5, 3.0, 6.0)
        ) * HEARTBEAT_S * self._rng.uniform(1, 1.5)
        self._rng.choice(faults)(cluster or self._rng.choice(self._names), end_s)

    def _some_machines(self, cluster: str) -> dict[str, Machine]:
        """Return the machine of `cluster`, and none, some or all of the others."""
        chance = self._rng.choice((0.0, 0.0, 0.5, 1.0))
        return {
            name: machine
            for name, machine in self._machines.items()
            if name == cluster or self._rng.random() < chance
        }

    def _kill(self, attempts: list[Attempt]) -> None:
        for attempt in attempts:
            self._running.remove(attempt)
            attempt.host.exit(closes_connections=not self._uses_store and self._rng.random() < 0.5)

    def _new_machine(self, cluster: str, delay_s: float) -> None:
        machine = self._machines[cluster] = Machine()
        # A job that is submitted again may miss the end of the run, for example because the bucket does not answer.
        checks_bucket = self._rng.random() < 0.8
        self._later(delay_s, lambda: self._launch(cluster, machine, checks_bucket=checks_bucket))

    def _preempt(self, cluster: str, end_s: float) -> None:
        machines = self._some_machines(cluster)
        self._note("absence", [*machines])
        self._kill([attempt for attempt in self._running if attempt.cluster in machines])
        for name in machines:
            self._new_machine(name, (end_s - self._scheduler.now_s) * self._rng.random())

    def _freeze(self, cluster: str, end_s: float) -> None:
        self._note("freeze", (cluster, round(end_s)))
        self._machines[cluster].frozen_until_s = end_s

    def _replace(self, cluster: str, end_s: float) -> None:
        """The platform gives up on machines that are only frozen or disconnected, and that return later."""
        machines = self._some_machines(cluster)
        is_frozen = self._rng.random() < 0.5
        self._note("stale machine", ([*machines], is_frozen, round(end_s)))
        for name, machine in machines.items():
            if is_frozen:
                machine.frozen_until_s = end_s
            else:
                machine.no_reads_until_s = end_s
                machine.no_writes_until_s = end_s
                machine.no_coordinator_until_s = end_s
            self._new_machine(name, self._rng.random() * HEARTBEAT_S)
        for attempt in self._running:
            attempt.is_cut_off |= attempt.cluster in machines and not self._uses_store

    def _strand(self, cluster: str, end_s: float) -> None:
        """One cluster trains alone, and is cut off just before its peers return."""
        self._note("stranded survivor", cluster)
        self._kill([attempt for attempt in self._running if attempt.cluster != cluster])
        alone_s = self._rng.uniform(0.5, 2.0) * HEARTBEAT_S
        machine = self._machines[cluster]

        def cut_off() -> None:
            machine.no_writes_until_s = end_s + 3 * HEARTBEAT_S
            machine.no_coordinator_until_s = machine.no_writes_until_s
            if self._rng.random() < 0.5:
                machine.frozen_until_s = machine.no_writes_until_s

        self._later(alone_s, cut_off)
        for name in self._names:
            if name != cluster:
                self._new_machine(name, alone_s)

    def _deny_store(self, cluster: str, end_s: float) -> None:
        kind = self._rng.choice(("denied writes", "denied reads", "outage", "delayed writes"))
        machines = self._some_machines(cluster)
        self._note(kind, ([*machines], round(end_s)))
        for machine in machines.values():
            if kind in ("denied reads", "outage"):
                machine.no_reads_until_s = end_s
            if kind != "denied reads":
                machine.no_writes_until_s = end_s
            if kind == "delayed writes":
                machine.hangs_until_s = end_s

    def _lag_listings(self, cluster: str, end_s: float) -> None:
        machines = self._some_machines(cluster)
        self._note("stale listings", ([*machines], round(end_s)))
        for machine in machines.values():
            machine.stale_until_s = end_s

    def _split(self, cluster: str, end_s: float) -> None:
        machines = self._some_machines(cluster)
        loses_coordinator = self._rng.random() < 0.5
        self._note("partition", ([*machines], loses_coordinator, round(end_s)))
        for machine in machines.values():
            machine.side = 1
            machine.split_until_s = end_s
            if loses_coordinator:
                machine.no_coordinator_until_s = end_s
        if loses_coordinator and self._rng.random() < 0.5:
            self._later((end_s - self._scheduler.now_s) * self._rng.uniform(0.5, 1), self._swap_sides, end_s)

    def _swap_sides(self, end_s: float) -> None:
        """Restart the coordinator where only the side that it has dropped can reach it."""
        self._note("coordinator on the other side")
        now_s = self._scheduler.now_s
        for machine in self._machines.values():
            is_dropped = machine.no_coordinator_until_s > now_s
            machine.no_coordinator_until_s = 0.0 if is_dropped else end_s + 3 * HEARTBEAT_S
        self._restart_coordinator("", now_s)

    def _cut_coordinator(self, cluster: str, end_s: float) -> None:
        machines = self._some_machines(cluster)
        self._note("partition from the coordinator", ([*machines], round(end_s)))
        for machine in machines.values():
            machine.no_coordinator_until_s = end_s

    def _restart_coordinator(self, _: str, end_s: float) -> None:
        self._note("coordinator restart", round(end_s))
        self._plane.kill_coordinator()
        self._later(end_s - self._scheduler.now_s, self._start_coordinator)

    def _start_coordinator(self) -> None:
        self._audit.lose_coordinator_state(self._scheduler.now_s)
        self._plane.start_coordinator()

    def _restart_all(self, *_: object) -> None:
        """The user stops all clusters, and starts them with other rank counts, an earlier step, or both."""
        self._kill([*self._running])
        steps = [state.step for state in restorable_states(self._bucket.catalog())]
        if steps and self._rng.random() < 0.6:
            settings = str(int(self._recipe.settings) + 1)
            self._recipe = replace(self._recipe, resume_step=self._rng.choice(steps), settings=settings)
            self._audit.roll_back()
            self._note("rollback", self._recipe.resume_step)
        if self._rng.random() < 0.7:
            self._recipe = replace(self._recipe, shares=self._draw_shares())
            self._note("changed rank counts", self._recipe.shares)
        for name in self._names:
            self._new_machine(name, self._rng.random() * STEP_S)


if __name__ == "__main__":
    History(int(sys.argv[1]), print).run()
