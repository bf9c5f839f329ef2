"""A fleet without tensors. It calls the product's decisions in the order of `Resume`, `Rejoin` and `Checkpointer`."""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from moe_fragment.catalog.assignment import Fleet
from moe_fragment.catalog.disk import DAMAGED, SET_ASIDE
from moe_fragment.catalog.evaluation import Evaluation
from moe_fragment.catalog.first_saves import FirstSaves
from moe_fragment.catalog.identity import Identity
from moe_fragment.catalog.lost_experts import add_saved_step
from moe_fragment.catalog.ownership import check_newcomer
from moe_fragment.catalog.parts import held_parts, layout_of
from moe_fragment.catalog.pieces import Catalog, Kind, Piece
from moe_fragment.catalog.restore import Plan, Policy, next_identity, plan_rejoin, plan_restore
from moe_fragment.catalog.retention import Retention, deletable, is_replaced_by
from moe_fragment.catalog.states import Source, find_copies, is_newest_copy
from moe_fragment.catalog.validation_record import ValidationRecord
from moe_fragment.checkpoint.retention import ProtectedSteps
from moe_fragment.fault_tolerance.transaction import _must_move
from moe_fragment.remote_storage.heartbeat import wait_until_unused
from moe_fragment.remote_storage.uploader import SupersededError, UploadJob
from tests.catalog.histories.adapters import MemoryUploader
from tests.catalog.histories.invariants import check_experts
from tests.catalog.histories.model import Experts, Rollback, Saved, Trunk
from tests.catalog.histories.world import Disk, View, World, placement_of


@dataclass
class Process:
    """A running cluster."""

    experts: Experts
    protected: ProtectedSteps
    uploader: MemoryUploader | None = None
    last_savers: frozenset[str] = frozenset()


class SimulatedFleet:
    def __init__(self, world: World, owner: str, clusters: tuple[str, ...]) -> None:
        self.world = world
        self.recipe = world.recipe
        self.owner = owner
        self.base = "files:original"
        self.has_bucket = world.recipe.has_bucket
        self.layout = world.recipe.place(clusters)
        self.policy = Policy(settings="original", max_staleness=world.recipe.max_staleness)
        self.disks = {name: Disk() for name in clusters}
        self.running: dict[str, Process] = {}
        self.identity = Identity()
        self.trunk = Trunk(owner, self.base)
        self._known_rollbacks: frozenset[Rollback] = frozenset()
        self._record = ValidationRecord()
        self._evaluation: Evaluation | None = None
        self._first_saved_steps: dict[str, list[int]] = {}

    @property
    def absent(self) -> tuple[str, ...]:
        return tuple(name for name in self.layout.clusters if name not in self.running)

    @property
    def sees_bucket(self) -> bool:
        return self.has_bucket and self.world.bucket.is_reachable

    def view(self, names: Collection[str]) -> View:
        return self.world.view({name: self.disks[name] for name in names}, with_bucket=self.sees_bucket)

    def parts_of(self, names: Collection[str]) -> int:
        return held_parts(placement_of(self.layout), {}, names)

    def can_launch(self, name: str) -> bool:
        """During an outage of the store, a cluster needs its newest checkpoint on its disk."""
        disk = self.disks[name]
        is_current = max(disk.checkpoints, default=0) >= max(disk.uploaded_step, 1)
        return self.sees_bucket or not self.has_bucket or is_current

    def plan_start(self, present: Sequence[str]) -> tuple[View, Plan]:
        if self.sees_bucket:
            wait_until_unused(self.world.bucket, self.world.bucket.read_indexes(), 60.0, lambda _: None)
        fleet = self._describe(present)
        return self._settle(self.view(present), lambda catalog: plan_restore(catalog, fleet, self.policy))

    def start(self, view: View, plan: Plan, operations: int | None = None) -> None:
        """Carry out a plan. With `operations`, the fleet dies after that many changes to its disks."""
        world = self.world
        present = sorted(view.catalog.known)
        world.random.shuffle(present)
        start_id = f"{world.random.getrandbits(32):08x}"
        self.identity = next_identity(view.catalog, self._describe(present), self.policy, plan, start_id)
        self._follow(view, plan)
        chosen = {name: self._prepare(view, plan, name) if plan.state else None for name in present}
        for name in present[:operations]:
            self._arrange(name, view.catalog, chosen[name])
        commits = None if operations is None else max(0, operations - len(present))
        for name in present[:commits]:
            self._commit(name, view.catalog, chosen[name])
        if operations is not None:
            self.kill(self.running)

    def rejoin(self, name: str, *, may_catch_up: bool) -> None:
        view = self.view([*self.running, name])
        check_newcomer(view.catalog, self.identity, self.base)
        for process in self.running.values():
            process.protected.record_rejoin()
        if may_catch_up and self._catch_up(name, view):
            return
        step = self.trunk.step
        for donor in self.running:
            if step not in self.disks[donor].checkpoints:
                self.save(donor, scheduled=False)
        fleet = self._describe([name])
        view = self.view([*self.running, name])
        view, plan = self._settle(view, lambda catalog: plan_rejoin(catalog, fleet, self.identity, step))
        chosen = self._prepare(view, plan, name)
        self._arrange(name, view.catalog, chosen)
        self._commit(name, view.catalog, chosen)
        self.world.note("rejoin from peers", name, step)

    def train(self, steps: int) -> None:
        self.trunk = replace(
            self.trunk,
            step=self.trunk.step + steps,
            ancestors=self.trunk.ancestors | {self.trunk},
            participants=tuple(self.running),
            known_rollbacks=self._known_rollbacks,
            loss=None,
            trained_experts=frozenset(self.layout.held_by(self.running) & self.recipe.trained),
        )
        self._evaluation = None
        has_synced = self.recipe.is_lockstep or self.world.chance(0.6)
        for process in self.running.values():
            process.experts = dict.fromkeys(process.experts, self.trunk)
            if not process.last_savers.issubset(self.running):
                process.last_savers = process.last_savers.intersection(self.running)
                process.protected.record_rejoin()
            if has_synced:
                process.protected.confirm_step(self.trunk.step)

    def evaluate(self, loss: float) -> bool:
        """Judge the current step as `Validation` does, and return whether the clusters save it as the best one."""
        if self.recipe.masks and self.absent:
            return False
        self.trunk.loss = loss
        evaluation = Evaluation(step=self.trunk.step, value=loss)
        disks = {name: self.disks[name] for name in self.running}
        catalog = self.world.view(disks, with_bucket=False).catalog
        self._record = self._record.with_evaluation(evaluation).with_best_steps(
            evaluation, catalog, self.identity
        )
        self._evaluation = evaluation
        return self.trunk.step in self._record.best_steps

    def save(self, name: str, *, scheduled: bool = True) -> None:
        process = self.running[name]
        protected = process.protected
        disk = self.disks[name]
        step = self.trunk.step
        if scheduled:
            protected.confirm_idle(step)
        self._first_saved_steps = add_saved_step(self._first_saved_steps, step, self.running)
        if protected.common and protected.common < step and not self.absent:
            disk.first_saves = None
        disk.pieces.append(self._write(name, process.experts, self.absent, self._evaluation))
        disk.record_save(step)
        if scheduled:
            self._prune(name, self.recipe.keep, protected.common or 0, protected.steps)
            process.last_savers = frozenset(self.running)
            protected.add(step, background=self.recipe.saves_in_background)
        else:
            protected.add_uncertain(step)

    def copy_experts(self, name: str, host: str, kind: Kind) -> None:
        """Replace the backup or handover that `host` has of the unreplicated experts of `name`."""
        piece = self.disks[name].checkpoints[self.trunk.step]
        saved = self.world.truth(piece)
        shared = self.layout.held_by(set(self.layout.clusters) - {name})
        experts = {expert: value for expert, value in saved.experts.items() if expert not in shared}
        if experts:
            copy = replace(saved, experts=experts, is_whole=False)
            self.store_copy(self.world.write(copy, piece.identity, host, kind))
            self.world.note(kind.value, name, "on", host)

    def store_copy(self, copy: Piece) -> None:
        """Put a backup or handover in the place of the previous one on its host."""
        disk = self.disks[copy.host]
        earlier = [
            old
            for old in disk.pieces
            if old.kind is copy.kind and old.cluster == copy.cluster and not old.is_set_aside
        ]
        disk.remove(earlier)
        disk.pieces += [
            replace(old, is_set_aside=True) for old in earlier if not is_replaced_by(old, copy.parts)
        ]
        disk.pieces.append(copy)

    def upload(self, name: str, *, completes: bool) -> None:
        process = self.running[name]
        if process.uploader is not None and self.sees_bucket:
            try:
                process.uploader.advance(completes=completes)
            except SupersededError:
                self.world.note("superseded uploader", name)
                process.uploader = None

    def kill(self, names: Collection[str]) -> None:
        for name in list(names):
            if uploader := self.running.pop(name).uploader:
                self.world.bucket.live_attempts.discard(uploader.attempt)
                if uploader.is_uploading:
                    self.world.note("partial upload", name)

    def _describe(self, receivers: Collection[str]) -> Fleet:
        return Fleet(
            clusters=self.layout.clusters,
            needs={name: self.parts_of([name]) for name in receivers},
            layout=layout_of(placement_of(self.layout), {}),
            base=self.base,
        )

    def _settle(self, view: View, make_plan: Callable[[Catalog], Plan]) -> tuple[View, Plan]:
        while True:
            plan = make_plan(view.catalog)
            read = [piece for assignment in plan.assignments.values() for piece in assignment.pieces]
            damage = self.world.find_damage(read)
            if not damage:
                return view, plan
            self.world.note("new plan after damage")
            view = View(view.catalog.with_damage(damage), self.world)

    def _follow(self, view: View, plan: Plan) -> None:
        """Tell the model which trunk a start continues, and of which rollbacks it has seen a record."""
        world = self.world
        self.trunk = Trunk(self.owner, self.base)
        self._record = ValidationRecord()
        self._evaluation = None
        self._first_saved_steps = {}
        earlier = ()
        if plan.state is not None:
            self._first_saved_steps = dict(plan.state.trunk.first_saved_steps)
            self._record = ValidationRecord(
                best=plan.state.trunk.best, best_steps=plan.state.trunk.best_steps
            )
            saved = world.truth(plan.state.trunk)
            self.trunk = saved.trunk
            earlier = saved.layout.earlier
            if saved.layout.clusters != self.layout.clusters:
                earlier = (*earlier, saved.layout.clusters)
        self.layout = replace(self.layout, earlier=earlier)
        known = {rollback for saved in view.intact for rollback in saved.known_rollbacks}
        for listing in view.catalog.listings:
            if listing.identity is not None:
                known |= world.rollbacks_by_start[listing.identity.start.id]
        if plan.rollback:
            known.add(Rollback(self.trunk))
        world.rollbacks |= known
        self._known_rollbacks = frozenset(known)
        world.rollbacks_by_start[self.identity.start.id] = self._known_rollbacks

    def _catch_up(self, name: str, view: View) -> bool:
        """Rejoin with the cluster's own newest checkpoint, if no other piece has newer experts."""
        own = self.view([name]).verified().catalog
        copies = find_copies(own, own.latest, sys.maxsize)
        loaded = next((piece for piece in copies if piece.cluster == name and piece.has_trunk), None)
        if loaded is None or loaded.layout != self._describe([]).layout:
            return False
        catalog = view.catalog.with_damage({piece.key: piece.damage for piece in own.damaged})
        pinned = loaded.parts & ~self.parts_of(self.running)
        if not is_newest_copy(catalog, loaded, pinned, self.identity, self.trunk.step):
            return False
        needed = self.layout.held_by([name]) - self.layout.held_by(self.running)
        check_experts(view, self.trunk, [Source(loaded, pinned)], needed)
        donor = next(iter(self.running.values()))
        self._arrange(name, catalog, loaded)
        self._commit(name, catalog, loaded)
        self.running[name].protected.common = donor.protected.common
        for step in self.disks[name].checkpoints:
            self.running[name].protected.add_uncertain(step)
        self.world.note("rejoin by catching up", name, loaded.step)
        return True

    def _prepare(self, view: View, plan: Plan, name: str) -> Piece:
        """Return the checkpoint that a cluster loads, which may have to be rebuilt."""
        assignment = plan.assignments[name]
        first = self.world.truth(assignment.sources[0].piece)
        assert first.is_whole, f"lost: {name} gets no trunk"
        assert first.trunk is self.trunk, f"mixed: {name} gets another trunk"
        experts = check_experts(view, self.trunk, assignment.sources, self.layout.held_by([name]))
        for source in assignment.sources:
            self.world.counts[f"restore from {source.piece.kind}"] += 1
        if assignment.is_direct:
            return assignment.sources[0].piece
        absent = first.absent if first.layout.clusters == self.layout.clusters else ()
        evaluation = (
            assignment.sources[0].piece.evaluation if assignment.keeps_evaluation(plan.state) else None
        )
        return self._write(name, experts, absent, evaluation, is_rebuilt=True)

    def _write(
        self,
        name: str,
        experts: Experts,
        absent: tuple[str, ...],
        evaluation: Evaluation | None,
        is_rebuilt: bool = False,
    ) -> Piece:
        saved = Saved(
            cluster=name,
            trunk=self.trunk,
            experts=experts,
            layout=self.layout,
            absent=absent,
            known_rollbacks=self._known_rollbacks,
            is_rebuilt=is_rebuilt,
            is_evaluated=evaluation is not None,
        )
        piece = self.world.write(saved, self.identity, name)
        first_steps = tuple((cluster, tuple(steps)) for cluster, steps in self._first_saved_steps.items())
        return replace(
            piece,
            evaluation=evaluation,
            best=self._record.best,
            best_steps=self._record.best_steps,
            first_saved_steps=first_steps,
        )

    def _arrange(self, name: str, catalog: Catalog, chosen: Piece | None) -> None:
        disk = self.disks[name]
        step = chosen.step if chosen else 0
        for piece in (*catalog.pieces, *catalog.damaged):
            is_own = piece.kind is Kind.DISK and piece.host == name
            if is_own and chosen is not None and piece.key == chosen.key:
                disk.remove([piece])
            elif is_own and _must_move(piece, self.identity, step):
                path = f"{SET_ASIDE}/{Path(piece.path).name}{DAMAGED if piece.damage else ''}"
                disk.remove([piece])
                disk.pieces.append(replace(piece, path=path, is_set_aside=True))
                self.world.counts["set aside"] += 1
        if chosen is not None:
            path = f"checkpoints/{self.world.register(self.world.truth(chosen))}"
            disk.pieces.append(replace(chosen, kind=Kind.DISK, host=name, path=path, is_set_aside=False))

    def _commit(self, name: str, catalog: Catalog, chosen: Piece | None) -> None:
        disk = self.disks[name]
        step = self.trunk.step
        disk.identity = self.identity
        if chosen is None:
            experts = dict.fromkeys(self.layout.held_by([name]) & self.recipe.trained)
            disk.first_saves = FirstSaves(self.identity.start.id, [])
        else:
            experts = self.world.truth(chosen).experts
            disk.record_save(step)
        if all(map(catalog.is_known, self.layout.clusters)):
            self._prune(name, None, step, ())
        protected = ProtectedSteps(lockstep=self.recipe.is_lockstep)
        protected.common = step or None
        uploader = self._start_uploader(name, catalog) if self.has_bucket else None
        self.running[name] = Process(experts, protected, uploader)

    def _start_uploader(self, name: str, catalog: Catalog) -> MemoryUploader:
        bucket = self.world.bucket
        disk = self.disks[name]
        if self.sees_bucket and (index := bucket.read_index(name)):
            disk.seen_attempt = index.attempt
            disk.uploaded_step = index.newest_step
        job = UploadJob(
            address=bucket.address,
            cluster=name,
            directory=Path(name),
            attempt=next(self.world.serials),
            seen_attempt=disk.seen_attempt,
            resumed_step=self.trunk.step,
            identity=self.identity,
            damaged={piece.path: piece.damage for piece in catalog.damaged if piece.kind is Kind.BUCKET},
            keep=self.recipe.keep,
            patience_s=60.0,
        )
        bucket.live_attempts.add(job.attempt)
        return MemoryUploader(job, self.world, disk)

    def _prune(self, name: str, keep: int | None, confirmed: int, pending: Collection[int]) -> None:
        disk = self.disks[name]
        policy = Retention(
            cluster=name, identity=self.identity, keep=keep, confirmed=confirmed, pending=pending
        )
        unneeded = deletable(self.world.view({name: disk}, with_bucket=False).catalog, policy)
        self.world.counts["deletion"] += len(unneeded)
        disk.remove(unneeded)
