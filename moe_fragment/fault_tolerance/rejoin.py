"""A cluster comes back to others that train: what both sides do before it takes part again.

Where it can, with what it has saved itself, it does so at once and gets the trunk on the way (`arriving.py`,
`arriving_apart.py`). Else the others save, and wait until it has a checkpoint of theirs (`heal.py`).
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Any

from moe_fragment.checkpoint.checkpointer import Saver
from moe_fragment.checkpoint.format import Checkpoint
from moe_fragment.checkpoint.progress import Position
from moe_fragment.checkpoint.retention import forget_later
from moe_fragment.fabric import Fabric, FleetError
from moe_fragment.fault_tolerance.live_state import Live
from moe_fragment.fault_tolerance.resume import Beginning
from moe_fragment.run_directory import checkpoint_path, saved_steps
from moe_fragment.runtime.rank import Place
from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.train_module import Trained

log = logging.getLogger(__name__)


class Returning:
    """One rank's part in it; every method is collective over the fleet unless it says otherwise.

    Args:
        recipe: the run.
        place: of this rank.
        fabric: to the other clusters.
        trained: takes up what was saved.
        saver: of the run directory.
        beginning: of this life.
    """

    def __init__(
        self,
        recipe: Recipe,
        place: Place,
        fabric: Fabric,
        trained: Trained,
        saver: Saver,
        beginning: Beginning,
    ) -> None:
        self._recipe, self._place, self._fabric = recipe, place, fabric
        self._trained, self._saver, self._beginning = trained, saver, beginning
        self._stepper, self._directory = trained.stepper, saver.directory
        self.goes_back = ""
        """Why the fleet is to start again from the last checkpoint that all clusters have; the same on all of them."""

    def join(self) -> tuple[Position, list[str]]:
        """Come to a fleet that trains, with what it has to give and what this cluster has of its own.

        Raises:
            FleetError: it does not take this cluster in.
        """
        with self._beginning.loading():
            of_step = self._take_up_own()
        step, newcomers = self._fabric.join()
        if not self.take_in(step, newcomers, self._beginning.position, of_step):
            return self._heal_live(step, newcomers)
        if self._recipe.sync.is_asynchronous:
            self._begin_apart(self._beginning.position)
        said = f"takes part after step {step}, and gets the trunk on the way"
        if self._trained.placement.is_needed(self._place.index) and self._beginning.trains_experts:
            self._beginning.experts_step = of_step
            said += f"; its own experts are of step {of_step}"
        self._beginning.notes.append(("healed", said))
        if self._place.is_first:
            self._beginning.open_log(step)
        self._beginning.say_notes()
        return self._beginning.position, [message for _, message in self._beginning.notes]

    def take_in(
        self, step: int, newcomers: Sequence[int], position: Position, of_step: int | None = None
    ) -> bool:
        """Let clusters in that get the trunk while all train on; see `Stepper.arrivals`.

        Args:
            step: that the fleet is at.
            newcomers: their indices.
            position: of this cluster; a newcomer's is written.
            of_step: of a newcomer, see `_take_up_own`.

        Returns:
            whether they are in; else they need a checkpoint of the step.

        Raises:
            FleetError: somebody is gone.
        """
        if not self._comes_live:
            return False
        stepper, own, comes = self._stepper, self._place.index, self._place.index in newcomers
        said: Any = None
        if comes:
            usable = of_step is not None and (of_step <= step or self._recipe.sync.is_asynchronous)
            said = [of_step, self._beginning.trains_experts] if usable else None
        elif own == next(cluster for cluster in self._fabric.reading if cluster not in newcomers):
            said = Live.of(
                position,
                stepper.shards,
                stepper.engine.module,
                stepper.sync,
                self._saver.common_step,
                self._fabric.cluster_gather,
            ).to_json()
        heard: list[Any] = self._beginning.hear("comes", said, None)
        if not all(heard[cluster] for cluster in newcomers):
            return False
        if not self._recipe.sync.is_asynchronous:
            ages = {cluster: step - heard[cluster][0] for cluster in newcomers if heard[cluster][1]}
            self.goes_back = self._beginning.too_old(ages, self._recipe.fabric.stale_experts) or ""
        donor, found = next((cluster, live) for cluster, live in enumerate(heard) if isinstance(live, dict))
        live = Live(**found)
        if comes:
            live.fill(stepper.engine.module)
            batches = self._recipe.batches(self._recipe.fleet())
            theirs = Position(step, live.consumed, live.consumed_by)
            read = theirs.read_by(self._place.cluster, share=batches[own], own_share=batches[donor])
            position.step, position.consumed, position.consumed_by = step, read, {**live.consumed_by}
            position.merged_by = {**live.merged_by}
            position.paces, position.prices, position.debts = {**live.paces}, {**live.prices}, {**live.debts}
            self._saver.common_step = live.common_step  # or it would be the first to go here
        if self._stepper.arrivals is not None:
            self._stepper.arrivals.expect(newcomers, live)
        return True

    def welcome(self, step: int, newcomers: Sequence[int], *, gives: bool = True) -> None:
        """Give clusters that come while this one trains what they need.

        Args:
            step: that they begin at.
            newcomers: their indices.
            gives: whether this cluster is at that step, and has saved it.

        Raises:
            FleetError: they could not take it.
        """
        self._beginning.heal(step, newcomers, gives=gives)
        self._beginning.confirm_rejoin()

    def _take_up_own(self) -> int | None:
        """Begin with this cluster's newest whole checkpoint, for the experts in it, before the others wait for it.

        Returns:
            its step; None if a live return needs more than that.
        """
        saved = saved_steps(self._directory) if self._comes_live else []
        for step in reversed(self._fabric.share(saved)):
            notes, took = [*self._beginning.notes], True
            try:
                self._saver.lock()
                checkpoint = Checkpoint(checkpoint_path(self._directory, step))
                checkpoint.verify(self._place.rank, self._place.sizes[self._place.index])
                self._beginning.load(checkpoint, owes=False)
            except (ConfigError, FleetError) as error:  # if none can be used, whoever heals says why
                log.warning("%s", error)
                self._beginning.notes, took = notes, False
            if self._fabric.cluster_min(int(took)):
                self._stepper.shards.publish_masters()
                return step
        return None

    @property
    def _comes_live(self) -> bool:
        """Whether others can train on while one that comes back gets the trunk. Asynchronous clusters share the newest
        copies whenever they have met.
        """
        return self._stepper.arrivals is not None or self._recipe.sync.is_asynchronous

    def _begin_apart(self, position: Position) -> None:
        """Go on from the newest copies that asynchronous clusters have, which are at steps of their own."""
        sync = self._stepper.sync
        assert sync.asynchronous is not None
        sync.asynchronous.forget()
        sync.begin(position.step)
        read = sync.read_by()
        assert read is not None
        position.consumed = position.consumed_by[self._place.cluster] = read[self._place.index]
        if (
            self._fabric.share(max(saved_steps(self._directory))) > position.step
        ):  # it was ahead of the others
            self._saver.save(position, scheduled=False)
            if self._place.is_first:
                forget_later(self._directory, position.step)

    def _heal_live(self, step: int, newcomers: Sequence[int]) -> tuple[Position, list[str]]:
        """Take up what the others give; they wait."""
        asynchronous = self._recipe.sync.is_asynchronous  # then it may have been ahead of the others
        self._beginning.heal(step, newcomers, self._beginning.earlier(None if asynchronous else step))
        if asynchronous and self._place.is_first:
            forget_later(self._directory, step)
        position, notes = self._beginning.go_on_from(step)
        if (read := self._stepper.sync.read_by()) is not None:
            position.consumed = position.consumed_by[self._place.cluster] = read[self._place.index]
        return position, notes
