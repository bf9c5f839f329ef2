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
from moe_fragment.checkpoint.train_state import TrainState
from moe_fragment.fabric import Fabric, FleetError
from moe_fragment.fault_tolerance.catch_up_allreduce import Arrivals
from moe_fragment.fault_tolerance.catch_up_diloco import ArrivalsApart
from moe_fragment.fault_tolerance.live_state import Live
from moe_fragment.fault_tolerance.resume import Beginning
from moe_fragment.run_directory import checkpoint_path, saved_steps
from moe_fragment.schema import ConfigError
from moe_fragment.settings.fleet import FleetConfig

log = logging.getLogger(__name__)


class Returning:
    """One rank's part in it; every method is collective over the fleet unless it says otherwise."""

    def __init__(
        self,
        config: FleetConfig,
        fabric: Fabric,
        state: TrainState,
        saver: Saver,
        beginning: Beginning,
        catch_up: Arrivals | ArrivalsApart | None,
    ) -> None:
        self._config, self._fabric, self._name = config, fabric, fabric.names[fabric.cluster]
        self._state, self._saver, self._beginning = state, saver, beginning
        self._catch_up, self._directory = catch_up, saver.directory
        self.goes_back = ""
        """Why the fleet is to start again from the last checkpoint that all clusters have; the same on all of them."""

    def join(self) -> Position:
        """Come to a fleet that trains, with what it has to give and what this cluster has of its own.

        Raises:
            FleetError: it does not take this cluster in.
        """
        with self._beginning.loading():
            of_step = self._take_up_own()
        step, newcomers = self._fabric.join()
        if not self.take_in(step, newcomers, self._beginning.position, of_step):
            return self._heal_live(step, newcomers)
        if self._config.sync.is_asynchronous:
            self._begin_apart(self._beginning.position)
        said = f"takes part after step {step}, and gets the trunk on the way"
        if self._state.placement.is_needed(self._fabric.cluster) and self._beginning.trains_experts:
            self._beginning.experts_step = of_step
            said += f"; its own experts are of step {of_step}"
        self._beginning.notes.append(("healed", said))
        self._beginning.listener.post_start(step)
        self._beginning.say_notes()
        return self._beginning.position

    def take_in(
        self, step: int, newcomers: Sequence[int], position: Position, of_step: int | None = None
    ) -> bool:
        """Let clusters in that get the trunk while all train on; see `StepExecutor.arrivals`.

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
        state, own, comes = self._state, self._fabric.cluster, self._fabric.cluster in newcomers
        said: Any = None
        if comes:
            usable = of_step is not None and (of_step <= step or self._config.sync.is_asynchronous)
            said = [of_step, self._beginning.trains_experts] if usable else None
        elif own == next(cluster for cluster in self._fabric.reading if cluster not in newcomers):
            said = Live.of(
                position,
                state.shards,
                state.model,
                state.sync,
                self._saver.common_step,
                self._fabric.cluster_gather,
            ).to_json()
        heard: list[Any] = self._beginning.hear("comes", said, None)
        if not all(heard[cluster] for cluster in newcomers):
            return False
        if not self._config.sync.is_asynchronous:
            ages = {cluster: step - heard[cluster][0] for cluster in newcomers if heard[cluster][1]}
            self.goes_back = self._beginning.too_old(ages, self._config.fabric.stale_experts) or ""
        donor, found = next((cluster, live) for cluster, live in enumerate(heard) if isinstance(live, dict))
        live = Live(**found)
        if comes:
            live.fill(state.model)
            batches = self._config.batches(self._config.fleet())
            theirs = Position(step, live.consumed, live.consumed_by)
            read = theirs.read_by(self._name, share=batches[own], own_share=batches[donor])
            position.step, position.consumed, position.consumed_by = step, read, {**live.consumed_by}
            position.merged_by = {**live.merged_by}
            position.paces, position.prices, position.debts = {**live.paces}, {**live.prices}, {**live.debts}
            self._saver.common_step = live.common_step  # or it would be the first to go here
        if self._catch_up is not None:
            self._catch_up.expect(newcomers, live)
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
                checkpoint.verify(self._fabric.local_rank, self._fabric.local_ranks)
                self._beginning.load(checkpoint, owes=False)
            except (ConfigError, FleetError) as error:  # if none can be used, whoever heals says why
                log.warning("%s", error)
                self._beginning.notes, took = notes, False
            if self._fabric.cluster_min(int(took)):
                self._state.shards.publish_masters()
                return step
        return None

    @property
    def _comes_live(self) -> bool:
        """Whether others can train on while one that comes back gets the trunk. Asynchronous clusters share the newest
        copies whenever they have met.
        """
        return self._catch_up is not None or self._config.sync.is_asynchronous

    def _begin_apart(self, position: Position) -> None:
        """Go on from the newest copies that asynchronous clusters have, which are at steps of their own."""
        sync = self._state.sync
        assert sync.asynchronous is not None
        sync.asynchronous.forget()
        sync.begin(position.step)
        read = sync.read_by()
        assert read is not None
        position.consumed = position.consumed_by[self._name] = read[self._fabric.cluster]
        if (
            self._fabric.share(max(saved_steps(self._directory))) > position.step
        ):  # it was ahead of the others
            self._saver.save(position, scheduled=False)
            if self._fabric.local_rank == 0:
                forget_later(self._directory, position.step)

    def _heal_live(self, step: int, newcomers: Sequence[int]) -> Position:
        """Take up what the others give; they wait."""
        asynchronous = self._config.sync.is_asynchronous  # then it may have been ahead of the others
        self._beginning.heal(step, newcomers, self._beginning.earlier(None if asynchronous else step))
        if asynchronous and self._fabric.local_rank == 0:
            forget_later(self._directory, step)
        position = self._beginning.go_on_from(step)
        if (read := self._state.sync.read_by()) is not None:
            position.consumed = position.consumed_by[self._name] = read[self._fabric.cluster]
        return position
