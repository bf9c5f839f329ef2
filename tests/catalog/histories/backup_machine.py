"""Draws histories of 2 to 8 clusters with pinned experts, separate disks and no bucket, which rely on backups."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from random import Random

import pytest

from moe_fragment.catalog.restore import plan_restore
from moe_fragment.export.checkpoints import StoredRun
from moe_fragment.fabric import FleetConfigError
from moe_fragment.run_directory import CheckpointError
from tests.catalog.histories.backup_adapters import replace_files
from tests.catalog.histories.backup_fleet import BackupFleet
from tests.catalog.histories.invariants import check_choice, check_experts
from tests.catalog.histories.machine import NAMES, Machine
from tests.catalog.histories.model import latest_saves
from tests.catalog.histories.world import Disk, Recipe, View, World

_NAMES = (*NAMES, "gus", "hal")
_SIZES = (2, 2, 3, 3, 3, 4, 4, 4, 5, 6, 7, 8)
_LENGTHS = (15, 30, 60)
_RESET_ADVICE = re.compile(r"placement\.reset_experts=\[(.+?)\]")


def run_backup_history(seed: int, counts: Counter[str]) -> None:
    """Run one history, and add its events and outcomes to `counts`. A failure lists the events."""
    random = Random(seed)
    recipe = Recipe(
        experts="pinned",
        keep=random.randint(1, 3),
        has_bucket=False,
        has_backups=True,
        is_lockstep=random.random() < 0.5,
        saves_in_background=random.random() < 0.5,
        masks=False,
        max_staleness=None,
        num_experts=len(_NAMES),
    )
    world = World(recipe, random, counts)
    machine = BackupMachine(BackupFleet(world, _NAMES[: random.choice(_SIZES)]))
    with pytest.MonkeyPatch.context() as patch:
        replace_files(patch, machine.fleet)
        try:
            machine.run()
        except Exception as error:
            error.add_note(f"seed {seed}: {machine.describe()}")
            raise


class BackupMachine(Machine):
    fleet: BackupFleet

    def run(self) -> None:
        always = {self.lose_disk: 6, self.export: 4}
        running = {
            self.save: 20,
            self.transfer: 12,
            self.settle: 10,
            self.interrupt_save: 3,
            self.fail_step: 2,
            self.kill: 6,
            self.stop: 3,
            self.kill_all: 3,
            self.finish: 2,
            self.rejoin: 14,
        }
        stopped = {self.start: 20, self.start_some: 8, self.roll_back: 8, self.roll_back_some: 4}
        self.start()
        for _ in range(self.random.choice(_LENGTHS)):
            weights = always | (running if self.fleet.running else stopped)
            self.random.choices(list(weights), list(weights.values()))[0]()
            if self._is_over:
                return
        self.kill_all()
        self.export()
        self.start()

    def transfer(self) -> None:
        """Let some of the backups in transit arrive."""
        for name in self.fleet.sending:
            if self.world.chance(0.6):
                self.fleet.transfer(name)
        self._observe()

    def settle(self) -> None:
        """Give the fleet time for all transfers, with or without a new checkpoint."""
        if self.world.chance(0.5):
            self.save()
        self.world.note("quiet period")
        self.fleet.transfer_all()
        self._observe()
        self.fleet.audit.check_two_copies(self.fleet.trunk, self.fleet.running)

    def fail_step(self) -> None:
        self.world.note("failed step")
        self.fleet.rendezvous()

    def stop(self) -> None:
        self.save()
        self.world.note("stop")
        self.fleet.kill(self.fleet.running)

    def finish(self) -> None:
        """End the run. A later start extends it."""
        present = list(self.fleet.running)
        self.save()
        self.world.note("finish")
        self.fleet.finish()
        self._observe()
        self.fleet.audit.check_two_copies(self.fleet.trunk, present)

    def lose_disk(self) -> None:
        fleet = self.fleet
        name = self.random.choice(fleet.layout.clusters)
        self.world.note("lost disk", name)
        if name in fleet.running:
            fleet.kill([name])
        fleet.disks[name] = Disk()
        self._observe(is_destroyed=True)
        # Without any trace of its saves, the run cannot be told from a new one.
        self._is_over = fleet.trunk.step > 0 and not fleet.running and not self._everything().intact

    def export(self) -> None:
        clusters = self.fleet.layout.clusters
        self._export(clusters if self.world.chance(0.5) else self._some(clusters))

    def rejoin(self) -> None:
        fleet = self.fleet
        if fleet.absent:
            name = self.random.choice(fleet.absent)
            may_catch_up = self.world.chance(0.5)
            self.random.choice([self.train, self.save])()
            self._reset_if_advised(lambda: fleet.rejoin(name, may_catch_up=may_catch_up))
            self._observe()

    def roll_back_some(self) -> None:
        present = self._some(self.fleet.layout.clusters)
        if self._request_step(present):
            self._start(present)

    def _start(self, present: Sequence[str]) -> None:
        start = super()._start
        self._reset_if_advised(lambda: start(present))

    def _save_on(self, names: list[str]) -> None:
        self.world.note("save", self.fleet.trunk.step)
        for name in names:
            self.fleet.save(name)
        self._observe()
        if len(names) == len(self.fleet.layout.clusters):
            self._check_newest_save_wins()
        if self.world.chance(0.5):
            self.transfer()

    def _observe(self, *, is_destroyed: bool = False) -> None:
        self._has_destroyed |= is_destroyed
        self._all_storage.observe(self._everything(), is_destroyed=is_destroyed, head=self.fleet.trunk)

    def _check_newest_save_wins(self) -> None:
        """Check that a step of another branch outranks one that all clusters have just saved only if it is whole.

        A backup of that same step may stand in for a participant's lost checkpoint.
        """
        view = self._everything()
        chosen = self.world.truth(plan_restore(view.catalog).state.trunk).trunk
        if chosen is not self.fleet.trunk:
            stored = latest_saves(view.intact, chosen)
            is_whole = all(stored.get(expert) == chosen.step for expert in chosen.trained_experts)
            assert is_whole, f"mixed: the abandoned, incomplete step {chosen.step} is chosen"
            self.world.note("later step of another branch wins")

    def _reset_if_advised(self, attempt: Callable[[], None]) -> None:
        """Start or rejoin. If trained experts are lost, the user may give them up as the message advises."""
        fleet = self.fleet
        while True:
            try:
                attempt()
                break
            except FleetConfigError as error:
                names = _RESET_ADVICE.search(str(error))[1].split(",")
            assert not set(names) <= set(fleet.reset_experts), "stuck: the advised reset is refused"
            self.world.note("refused reset", *names)
            if self.world.chance(0.5):
                break
            self.world.note("requested reset", *names)
            fleet.reset_experts = (*fleet.reset_experts, *names)
        fleet.reset_experts = ()

    def _export(self, reachable: Collection[str]) -> None:
        world = self.world
        audit = self.fleet.audit
        view = self.fleet.view(reachable)
        try:
            plan = StoredRun(Path("run"), view.catalog, advice="")._plan(None)
        except CheckpointError as error:
            world.note("refused export", *reachable)
            if _RESET_ADVICE.search(str(error)):
                audit.check_refusal(view, world.truth(plan_restore(view.catalog).state.trunk))
            elif _can_restore_all(view):
                raise AssertionError("stuck: export refuses, although all experts are stored") from error
            return
        world.note("export", *reachable, "at", plan.state.step)
        check_choice(view, plan)
        saved = world.truth(plan.state.trunk)
        check_experts(view, saved.trunk, plan.state.sources, world.recipe.trained)
        supplied = {expert for source in plan.state.sources for expert in world.truth(source.piece).experts}
        for name in saved.layout.clusters:
            if not saved.layout.held_by([name]) <= supplied:
                audit.check_initial_weights(saved.trunk, name)


def _can_restore_all(view: View) -> bool:
    """Return whether every trunk in sight has a copy of each expert, so that any choice can be exported."""
    trunks = [saved.trunk for saved in view.intact if saved.is_whole and saved.trunk.step]
    experts = view.world.recipe.trained
    return bool(trunks) and all(experts <= latest_saves(view.intact, trunk).keys() for trunk in trunks)
