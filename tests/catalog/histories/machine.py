"""Draws a recipe and a sequence of events from a seed, and checks the invariants after each event."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from random import Random

import pytest

from moe_fragment.catalog.ownership import ForeignRunError
from moe_fragment.catalog.pieces import Kind
from moe_fragment.catalog.restore import Plan, RestoreError, restorable_states
from moe_fragment.remote_storage import heartbeat, uploader
from moe_fragment.run_directory import CheckpointError
from tests.catalog.histories.adapters import MemoryStorage
from tests.catalog.histories.best import BestObserver, best_complete_trunk, exported_trunk, find_head
from tests.catalog.histories.fleet import SimulatedFleet
from tests.catalog.histories.invariants import Observer, check_agreement, check_choice, guaranteed_step
from tests.catalog.histories.model import latest_saves
from tests.catalog.histories.world import Disk, Recipe, View, World

LENGTHS = (10, 15, 20, 35)
NAMES = ("ada", "bob", "cyd", "dan", "eve", "fay")


def run_history(seed: int, counts: Counter[str], *, evaluates: bool = False) -> None:
    """Run one history, and add its events and outcomes to `counts`. A failure lists the events."""
    random = Random(seed)
    world = World(draw_recipe(random), random, counts)
    size = random.choice([2, 2, 2, 3, 3, 3, 4, 5, 6])
    machine = Machine(SimulatedFleet(world, "user", NAMES[:size]), evaluates=evaluates)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(heartbeat, "time", machine.world.bucket.clock)
        patch.setattr(uploader, "time", machine.world.bucket.clock)
        try:
            machine.run()
        except Exception as error:
            error.add_note(f"seed {seed}: {machine.describe()}")
            raise


def draw_recipe(random: Random) -> Recipe:
    return Recipe(
        experts=random.choice(["pinned", "pinned", "pinned", "paired", "replicated", "frozen"]),
        keep=random.randint(1, 3),
        has_bucket=random.random() < 0.7,
        has_backups=random.random() < 0.5,
        is_lockstep=random.random() < 0.5,
        saves_in_background=random.random() < 0.5,
        masks=random.random() < 0.15,
        max_staleness=random.choice([0, 4]) if random.random() < 0.15 else None,
    )


class Machine:
    def __init__(self, fleet: SimulatedFleet, *, evaluates: bool = False) -> None:
        self.fleet = fleet
        self.world = fleet.world
        self.random = fleet.world.random
        self._evaluates = evaluates
        self._all_storage = Observer("all storage")
        self._bucket = Observer("the bucket")
        self._best_in_all_storage = BestObserver("all storage")
        self._best_in_bucket = BestObserver("the bucket")
        self._has_destroyed = False
        self._has_damaged = False
        self._has_resumed_first_save = False
        self._is_over = False
        recipe = self.world.recipe
        self.world.counts.update([f"{len(fleet.disks)} clusters", recipe.experts, f"keep {recipe.keep}"])

    def run(self) -> None:
        always = {self.lose_disk: 3, self.damage: 3, self.intrude: 2}
        running = {
            self.save: 30,
            self.interrupt_save: 6,
            self.train: 3,
            self.upload: 8,
            self.kill: 8,
            self.kill_all: 5,
            self.rejoin: 12,
            self.fail_over: 4,
            self.retire: 2,
        }
        if self._evaluates:
            running |= {self.evaluate: 20, self.preempt_all: 3}
        stopped = {self.start: 24, self.start_some: 8, self.roll_back: 4, self.add_cluster: 3}
        self.start()
        for _ in range(self.random.choice(LENGTHS)):
            weights = always | (running if self.fleet.running else stopped)
            weights[self.toggle_store] = 2 if self.world.bucket.is_reachable else 15
            self.random.choices(list(weights), list(weights.values()))[0]()
            self.world.bucket.clock.sleep(10.0)
            if self._is_over:
                return
        self.kill_all()
        self.world.bucket.is_reachable = True
        self.start()

    def describe(self) -> str:
        lines = [str(self.world.recipe), "; ".join(self.world.log)]
        for listing in self._everything().catalog.listings:
            pieces = [
                f"{piece.kind} {piece.cluster}@{piece.step} start {piece.identity.number} parts {piece.parts:b}"
                + "".join(f" -{name}" for name in piece.absent)
                + (f" keeps {piece.best_steps}" if piece.best_steps else "")
                + ("" if self.world.truth(piece).is_intact else " damaged")
                for piece in listing.pieces
            ]
            lines.append(f"{listing.location}: {', '.join(pieces)}")
        return "\n".join(lines)

    def train(self) -> None:
        self.fleet.train(self.random.randint(1, 3))

    def evaluate(self) -> None:
        self.train()
        if self._judge():
            self._save_on(list(self.fleet.running))

    def preempt_all(self) -> None:
        """Lose all disks after an undisturbed stretch, in which the uploads have had to skip steps."""
        fleet = self.fleet
        if not fleet.sees_bucket or not all(process.uploader for process in fleet.running.values()):
            return
        for _ in range(4):
            self.train()
            self._judge()
            self._save_on(list(fleet.running))
        expected = best_complete_trunk(self.world.view(fleet.disks, with_bucket=False), fleet.trunk)
        for _ in range(5):
            for name in fleet.running:
                fleet.upload(name, completes=True)
                self._observe_bucket()
        is_calm = not (self._has_destroyed or fleet.absent) and all(
            each.uploader for each in fleet.running.values()
        )
        self.world.note("total preemption")
        fleet.kill(fleet.running)
        fleet.disks.update({name: Disk() for name in fleet.disks})
        self._observe(is_destroyed=True)
        view = self._everything()
        if is_calm and expected is not None and set(expected.participants) == set(fleet.layout.clusters):
            exported = exported_trunk(view, find_head(view))
            assert exported is not None, "lost: the bucket has no best step"
            assert exported.loss <= expected.loss, f"lost: the bucket lacks the best step {expected.step}"
            self.world.note("best step after a total preemption")

    def save(self) -> None:
        self.train()
        self._judge_sometimes()
        self._save_on(list(self.fleet.running))
        if self.world.chance(0.6):
            self.upload()

    def interrupt_save(self) -> None:
        self.train()
        self._judge_sometimes()
        victims = self._some(list(self.fleet.running))
        self.world.note("interrupted save", *victims)
        self._save_on([name for name in self.fleet.running if name not in victims])
        self.fleet.kill(victims)
        if self.world.chance(0.5):
            self.kill_all()

    def upload(self) -> None:
        if self.fleet.sees_bucket:
            for name in self.random.sample(list(self.fleet.running), len(self.fleet.running)):
                if self.world.chance(0.9):
                    self.fleet.upload(name, completes=self.world.chance(0.8))
                    self._observe_bucket()
            self._observe()

    def kill(self) -> None:
        name = self.random.choice(list(self.fleet.running))
        self.world.note("kill", name)
        self.fleet.kill([name])

    def kill_all(self) -> None:
        self.world.note("total outage")
        self.fleet.kill(self.fleet.running)

    def lose_disk(self) -> None:
        names = list(self.fleet.disks)
        if not self.fleet.has_bucket or self.world.chance(0.7):
            names = [self.random.choice(names)]
        self.world.note("lost disk", *names)
        self.fleet.kill([name for name in names if name in self.fleet.running])
        self.fleet.disks.update({name: Disk() for name in names})
        self._observe(is_destroyed=True)

    def damage(self) -> None:
        pieces = sorted(self._everything().catalog.pieces, key=lambda piece: -piece.step)
        if pieces:
            piece = self.random.choice(pieces[:8])
            self.world.note("damaged object", piece.kind, piece.cluster, piece.step)
            self.world.truth(piece).is_intact = False
            self._has_damaged = True  # an upload may copy the damage
            self._observe(is_destroyed=True)
            self._observe_bucket(is_destroyed=piece.kind is Kind.BUCKET)

    def toggle_store(self) -> None:
        bucket = self.world.bucket
        if self.fleet.has_bucket:
            bucket.is_reachable = not bucket.is_reachable
            self.world.note("store returns" if bucket.is_reachable else "unreachable store")

    def start(self) -> None:
        self.fleet.layout = self.world.recipe.place(self.fleet.layout.clusters)
        self._start(self.fleet.layout.clusters)

    def start_some(self) -> None:
        present = self._some(self.fleet.layout.clusters)
        if self.fleet.view(present).intact:  # otherwise, these clusters would begin another run
            self._start(present)

    def roll_back(self) -> None:
        if self._request_step(self.fleet.layout.clusters):
            self.start()

    def rejoin(self) -> None:
        fleet = self.fleet
        names = [name for name in fleet.absent if fleet.can_launch(name) and fleet.layout.held_by([name])]
        if names:
            self.random.choice([self.train, self.save])()
            fleet.rejoin(self.random.choice(names), may_catch_up=self.world.chance(0.5))
            self._observe()

    def fail_over(self) -> None:
        fleet = self.fleet
        present = list(fleet.running)
        lost = self.world.recipe.trained - fleet.layout.held_by(present)
        if not lost:
            return
        name = self.random.choice(present)
        storage = MemoryStorage(name, self.world, fleet.disks[name])
        parts = fleet.parts_of(fleet.absent) & ~fleet.parts_of(present)
        found, missing = storage.find_experts(
            parts, fleet.identity, fleet.trunk.step, present, download=False
        )
        if missing:
            stored = latest_saves(fleet.view([name]).intact, fleet.trunk)
            assert not lost <= stored.keys(), "stuck: a failover waits for experts that are stored"
            return
        self.save()
        self.world.note(f"failover from {found[0][0].kind}", *fleet.absent)
        fleet.layout = self.world.recipe.place(fleet.layout.clusters, fleet.absent)
        fleet.kill(present)
        self._start(present)

    def add_cluster(self) -> None:
        fleet = self.fleet
        if len(fleet.disks) < len(NAMES):
            name = NAMES[len(fleet.disks)]
            self.world.note("joining", name)
            fleet.disks[name] = Disk()
            fleet.layout = self.world.recipe.place((*fleet.layout.clusters, name))
            self.start()

    def retire(self) -> None:
        fleet = self.fleet
        name = self.random.choice(fleet.layout.clusters)
        staying = tuple(other for other in fleet.layout.clusters if other != name)
        hosts = [other for other in staying if other in fleet.running]
        if len(staying) < 2 or not hosts:
            return
        self.save()
        self.world.note("retiring", name)
        if name in fleet.running:
            fleet.copy_experts(name, hosts[0], Kind.HANDOVER)
        else:
            fleet.policy = replace(fleet.policy, retire_from_backup=(*fleet.policy.retire_from_backup, name))
        fleet.kill(fleet.running)
        fleet.disks[name] = Disk()
        self._observe(is_destroyed=True)
        fleet.layout = self.world.recipe.place(staying)
        self.start()

    def intrude(self) -> None:
        """Let another run, fleet or base model try to use this run's storage."""
        fleet = self.fleet
        bucket = self.world.bucket
        clusters = fleet.layout.clusters
        other = SimulatedFleet(self.world, "stranger", clusters)

        def start_other() -> None:
            other.start(*other.plan_start(clusters))

        is_uploaded = bool(other.view(clusters).intact)
        is_live = any(index.attempt in bucket.live_attempts for index in bucket.read_indexes().values())
        if is_live and fleet.sees_bucket:
            self._expect_refusal("second fleet", other, start_other)
        elif is_uploaded:
            other.base = "files:replaced"
            self._expect_refusal("other base model", other, start_other)
        other.base = fleet.base
        other.has_bucket = False
        start_other()
        other.train(self.random.randint(1, 30))
        for name in clusters:
            other.save(name)
        other.kill(clusters)
        if is_uploaded:
            other.has_bucket = True
            self._expect_refusal("foreign bucket", other, start_other)
        if fleet.absent:
            self._mount_foreign_disk(fleet.absent[0], other)

    def _mount_foreign_disk(self, name: str, other: SimulatedFleet) -> None:
        fleet = self.fleet
        clusters = fleet.layout.clusters
        own = fleet.disks[name]
        fleet.disks[name] = other.disks[name]
        if fleet.running:
            self._expect_refusal("foreign newcomer", other, lambda: fleet.rejoin(name, may_catch_up=True))
        elif any(saved.trunk.owner == fleet.owner for saved in fleet.view(clusters).intact):
            self._expect_refusal("foreign disk", other, lambda: fleet.start(*fleet.plan_start(clusters)))
        fleet.disks[name] = own

    def _expect_refusal(self, kind: str, other: SimulatedFleet, attempt: Callable[[], None]) -> None:
        before = (self._everything().catalog, other.view(other.disks).catalog)
        try:
            attempt()
        except ForeignRunError:
            self.world.note(f"refused {kind}")
        else:
            raise AssertionError(f"mixed: {kind} is accepted")
        after = (self._everything().catalog, other.view(other.disks).catalog)
        assert after == before, "mixed: a refusal has changed the storage"

    def _request_step(self, present: Sequence[str]) -> bool:
        """Set `train.resume_step` to a step that `status` lists, and return whether there is one."""
        fleet = self.fleet
        states = restorable_states(fleet.view(present).catalog)
        if states:
            step = self.random.choice(states).step
            self.world.note("request", step)
            fleet.policy = replace(fleet.policy, step=step, settings=f"request {next(self.world.serials)}")
        return bool(states)

    def _start(self, present: Sequence[str]) -> None:
        fleet = self.fleet
        world = self.world
        if not all(map(fleet.can_launch, present)):
            return
        is_whole = len(present) == len(fleet.layout.clusters)
        try:
            view, plan = fleet.plan_start(present)
        except ForeignRunError:
            raise
        except CheckpointError as error:
            self._check_refusal(error, present)
            return
        if not is_whole and plan.state and plan.state.trunk.clusters != fleet.layout.clusters:
            return  # a topology change needs all clusters
        step = plan.state.step if plan.state else 0
        world.note("start" if is_whole else "partial start", *present, "at", step)
        self._check_start(view, plan)
        if step and not is_whole and not self._everything().complete:
            self._has_resumed_first_save = True
        operations = None
        if world.chance(0.15):
            operations = self.random.randrange(1, 2 * len(present))
            world.note("interrupted start", operations)
        fleet.start(view, plan, operations)
        if plan.rollback:
            trunks = {saved.trunk for saved in view.intact if saved.is_whole and saved.trunk.step > step}
            newer = {trunk for trunk in trunks if fleet.trunk.leads_to(trunk)}
            kept = {saved.trunk for saved in fleet.view(present).intact}
            assert newer <= kept, "lost: a rollback has deleted newer checkpoints"
        self._observe()

    def _check_start(self, view: View, plan: Plan) -> None:
        world = self.world
        if "train.resume_step" in plan.rollback:
            world.note("requested rollback")
            assert plan.state.step == self.fleet.policy.step, "lost: the request is ignored"
            return
        check_choice(view, plan)
        check_agreement(view, plan)
        if plan.rollback:
            world.note("masking rollback" if world.recipe.max_staleness is None else "staleness rollback")
        if plan.state is not None:
            world.counts["offline start"] += not world.bucket.is_reachable
            world.counts["stale experts"] += any(plan.state.stale.values())
            world.counts["initial experts"] += any(item.initial for item in plan.assignments.values())
            world.counts["incomplete step"] += bool(plan.state.lacking)

    def _check_refusal(self, error: CheckpointError, present: Sequence[str]) -> None:
        """Check that a refusal has a cause, and follow its advice."""
        fleet = self.fleet
        view = fleet.view(present)
        self.world.note("refused start", *present)
        if not isinstance(error, RestoreError):
            steps = {trunk.step for trunk in view.complete}
            assert fleet.policy.step not in steps, "stuck: a complete step cannot be requested"
            fleet.policy = replace(fleet.policy, step=None, settings="original")
        elif "the recipe removes" in str(error):
            self.world.note("refused retirement")
            fleet.layout = self.world.recipe.place(tuple(fleet.disks))
        elif len(present) == len(fleet.layout.clusters) and self.world.bucket.is_reachable:
            if not self._has_destroyed:
                assert self._has_resumed_first_save, f"stuck: nothing was destroyed, but {error}"
                self.world.note("exempt: refusal after resuming an unfinished first save")
            assert fleet.policy.step or not guaranteed_step(view), f"stuck: a step is complete, but {error}"
            self._is_over = True

    def _judge(self) -> bool:
        """Evaluate the current step. The loss falls at first, and then only fluctuates."""
        step = self.fleet.trunk.step
        loss = self.random.random() + 5 / step
        self.world.note("evaluation", step, f"{loss:.3f}")
        return self.fleet.evaluate(loss)

    def _judge_sometimes(self) -> None:
        if self._evaluates and self.world.chance(0.5):
            self._judge()

    def _save_on(self, names: list[str]) -> None:
        fleet = self.fleet
        ring = sorted(fleet.running)
        self.world.note("save", fleet.trunk.step)
        for name in names:
            fleet.save(name)
        for name in names:
            if self.world.recipe.has_backups and len(ring) > 1 and self.world.chance(0.7):
                fleet.copy_experts(name, ring[ring.index(name) - 1], Kind.BACKUP)
        self._observe()

    def _some(self, names: Sequence[str]) -> list[str]:
        return self.random.sample(names, self.random.randint(1, max(1, len(names) - 1)))

    def _everything(self) -> View:
        return self.world.view(self.fleet.disks, with_bucket=True)

    def _observe(self, *, is_destroyed: bool = False) -> None:
        self._has_destroyed |= is_destroyed
        view = self._everything()
        self._all_storage.observe(view, is_destroyed=is_destroyed)
        if self._evaluates:
            self._best_in_all_storage.observe(view, has_destroyed=self._has_destroyed)

    def _observe_bucket(self, *, is_destroyed: bool = False) -> None:
        view = self.world.view({}, with_bucket=True)
        self._bucket.observe(view, is_destroyed=is_destroyed)
        if self._evaluates:
            self._best_in_bucket.observe(view, has_destroyed=self._has_damaged)
