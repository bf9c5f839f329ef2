"""A fleet whose expert backups take time to arrive. `ExpertBackup` decides what is sent and what is stored.

* A rendezvous drops the backups in transit, and pairs up the clusters that are present.
* A cluster begins to send after each rendezvous and each checkpoint, and completes one transfer at a time.
* A run that finishes waits for these transfers. Any other stop drops them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import replace

from moe_fragment.catalog.pieces import Catalog, Kind
from moe_fragment.catalog.restore import Plan
from moe_fragment.fabric import FleetConfigError, membership
from tests.catalog.histories.backup_adapters import MemoryBackup, check_initial_experts
from tests.catalog.histories.backup_invariants import BackupAudit
from tests.catalog.histories.fleet import SimulatedFleet
from tests.catalog.histories.world import View, World


class BackupFleet(SimulatedFleet):
    def __init__(self, world: World, clusters: tuple[str, ...]) -> None:
        super().__init__(world, "user", clusters)
        self.audit = BackupAudit(world, self.disks)
        self.reset_experts: Collection[str] = ()
        self._backups: dict[str, MemoryBackup] = {}

    @property
    def sending(self) -> list[str]:
        """The clusters that have a backup in transit."""
        return [name for name, backup in self._backups.items() if backup.queue]

    def start(self, view: View, plan: Plan, operations: int | None = None) -> None:
        super().start(view, plan, operations)
        self.rendezvous()

    def rejoin(self, name: str, *, may_catch_up: bool) -> None:
        try:
            super().rejoin(name, may_catch_up=may_catch_up)
        finally:
            self.rendezvous()

    def kill(self, names: Collection[str]) -> None:
        super().kill(names)
        self.rendezvous()

    def save(self, name: str, *, scheduled: bool = True) -> None:
        super().save(name, scheduled=scheduled)
        self.audit.record_save(name, self.trunk)
        self._back_up(name)

    def finish(self) -> None:
        self.transfer_all()
        self.kill(self.running)

    def rendezvous(self) -> None:
        self.world.counts["dropped backup"] += len(self.sending)
        clusters = self.layout.clusters
        self._backups = {name: MemoryBackup(self, name) for name in clusters if name in self.running}
        present = [clusters.index(name) for name in self._backups]
        partners = {
            clusters[index]: [clusters[partner] for partner in membership.backup_partners(index, present)]
            for index in present
        }
        for name, backup in self._backups.items():
            # A link exists only if both of its ends ask for it.
            if partners[name] and name in partners[partners[name][0]]:
                backup.connect(self._backups[partners[name][0]])
            self._back_up(name)

    def transfer(self, name: str) -> None:
        """Complete the transfer that the cluster `name` has begun."""
        sender = self._backups[name]
        host = sender.holder.cluster
        source, experts = sender.queue.popleft()
        saved = self.world.truth(source)
        copy = replace(saved, experts={expert: saved.experts[expert] for expert in experts}, is_whole=False)
        backup = replace(self.world.write(copy, source.identity, host, Kind.BACKUP), digest=source.digest)
        is_passed_on = backup.cluster != name
        self.world.note(
            "passed-on backup" if is_passed_on else "backup", f"{backup.cluster}@{backup.step} to {host}"
        )
        with self.audit.keeping_last_copies(self.trunk, "a backup"):
            sender.holder.receive(name, backup)
        self.world.counts["declined backup"] += backup not in self.disks[host].pieces
        sender.advance()

    def transfer_all(self) -> None:
        while sending := self.sending:
            self.transfer(self.world.random.choice(sending))

    def _back_up(self, name: str) -> None:
        if checkpoints := self.disks[name].checkpoints:
            self._backups[name].saved(checkpoints[max(checkpoints)], self.identity)

    def _settle(self, view: View, make_plan: Callable[[Catalog], Plan]) -> tuple[View, Plan]:
        """Return the plan of a resume or a rejoin, unless it would reset trained experts unasked."""
        view, plan = super()._settle(view, make_plan)
        for name in plan.assignments:
            try:
                check_initial_experts(view.catalog, plan, name, self.reset_experts)
            except FleetConfigError:
                self.audit.check_refusal(view, self.world.truth(plan.state.trunk))
                raise
        for name, assignment in plan.assignments.items():
            if assignment.initial and name not in self.reset_experts:
                self.audit.check_initial_weights(self.world.truth(plan.state.trunk).trunk, name)
        return view, plan

    def _prune(self, name: str, keep: int | None, confirmed: int, pending: Collection[int]) -> None:
        with self.audit.keeping_last_copies(self.trunk, "retention"):
            super()._prune(name, keep, confirmed, pending)
