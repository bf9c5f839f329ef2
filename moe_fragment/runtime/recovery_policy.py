"""A run whose clusters are a chain: every one of them reads the whole batch, and none can be done without.

When one is lost the others save and wait for it, meeting twice a second instead of taking steps. Once it is back, all
go on in their processes from the newest step that all have; of one that has lost its disk, that is the step of the
copy which another cluster keeps. If it stays away (`fabric.adopt_after`), the others start again and share out its
layers, and so they do for a cluster that comes to a chain which has begun without it.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace

import torch

from moe_fragment.backends.deepspeed.pipeline.cross_cluster_transfer import BrokenChainError
from moe_fragment.checkpoint.progress import Position
from moe_fragment.checkpoint.retention import forget_later
from moe_fragment.data.batch import Batch
from moe_fragment.fabric import FleetError
from moe_fragment.fault_tolerance.expert_backup import kept_copy
from moe_fragment.fault_tolerance.resume import Beginning
from moe_fragment.fault_tolerance.watchdog import PeerWatch
from moe_fragment.run_directory import (
    adopted_by,
    ask_again,
    checkpoint_path,
    make_directory,
    saved_steps,
    write_adopted,
)
from moe_fragment.runtime.manager import ClusterRun
from moe_fragment.runtime.optimizer_step import StepReport
from moe_fragment.runtime.process_group import World
from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe, split_batch
from moe_fragment.sync import SyncReport
from moe_fragment.train.pipeline_partition import NoLayersError
from moe_fragment.train.resume_checks import Absent

_LOOK_S = 0.5


class ChainBeginning(Beginning):
    """All layers are to be of one step; see `Beginning`."""

    def _usable(self, saved: list[list[int]], absent: Absent) -> list[list[int]]:
        newest = max(step for steps in (*saved, [0]) for step in steps)
        if not newest:
            return [[] for _ in saved]  # what a run begins with, which some may not have saved
        lacking = [at for at, steps in enumerate(saved) if not steps and at not in absent[newest]]
        if not lacking:
            return saved
        own = {}
        for cluster in lacking if self._place.is_first else ():
            name = self._clusters[cluster]
            if (
                copy := kept_copy(self._directory, name, gone=cluster not in self._fabric.present)
            ) is not None:
                own[name] = copy.manifest.step
        heard: list[dict[str, int]] = self.hear("copies", own, {})
        copied = min(max(kept.get(self._clusters[at], -1) for kept in heard) for at in lacking)
        if all(copied in steps for steps in saved if steps):
            return [[step for step in steps if step <= copied] for steps in saved]
        return saved  # those layers are older than the others, which is said

    def _stalest(self, *_: object) -> None:
        """A cluster that was absent gets its layers from those who have trained them."""


class ChainRun(ClusterRun):
    """See `ClusterRun`.

    Raises:
        NoLayersError: the chain has begun without this cluster; all are about to start again.
    """

    def __init__(self, recipe: Recipe, world: World, watch: PeerWatch) -> None:
        self._is_loaded = False
        """Whether the model is that of `position`."""
        try:
            super().__init__(recipe, world, watch)
        except NoLayersError as error:
            self._knock(error, is_given_up=world.cluster in recipe.placement.adopted)
            raise
        self._texts = [self.data.of(name) for name in self._clusters]

    def _knock(self, why: NoLayersError, *, is_given_up: bool) -> None:
        """Have the others start again with this cluster, unless the recipe says not to wait for it."""
        try:
            if is_given_up:
                raise ConfigError(
                    f"placement.adopted: {why}; take it out there, and start all clusters again"
                )
            self._fabric.join()
            if self._place.is_first:
                directory = self._recipe.run_directory / self._place.cluster
                make_directory(directory)
                ask_again(directory, str(why))
        finally:
            if self._copies is not None:
                self._copies.close()
            self._fabric.close()

    def _begin(self) -> tuple[Position, list[str]]:
        if self._fabric.comes_late:
            return Position(self._fabric.join()[0]), []
        return self._take_up()

    def _take_up(self, notes: Sequence[tuple[str, str]] | None = None) -> tuple[Position, list[str]]:
        """Go on from the newest step that all have, and say these notes instead of those of a start."""
        shards, directory = self.trained.stepper.shards, self.saver.directory
        for flat in range(len(shards.masters())):
            shards.set_moments(flat, {})  # a checkpoint of step 0 has none to put in their place
        beginning = ChainBeginning(
            self._recipe, self._place, self.data, self._fabric, self.trained, self.saver, self._journal
        )
        beginning.notes = beginning.notes if notes is None else [*notes]
        position, said = beginning.begin()
        # Layers from an older copy come with an older place in the data.
        read = self._fabric.gather("read", position.consumed_by)
        position.consumed_by = {name: max(own.get(name, 0) for own in read) for own in read for name in own}
        position.consumed = position.consumed_by.get(self._place.cluster, position.consumed)
        if self._place.is_first:
            forget_later(directory, position.step)
            without = [name for name in self._clusters if name not in self.trained.chain]
            if without != [*adopted_by(directory)]:
                write_adopted(directory, without)
        self._is_loaded, self._present = True, self._fabric.present
        return position, said

    def _train(self) -> None:
        while self._is_loaded or self._mend():
            try:
                if self.position.step == 0:
                    self.save()  # to go back to
                super()._train()
            except BrokenChainError:
                self._halt()
            else:
                return

    def _halt(self) -> None:
        """Say why, and save: a cluster that was told to leave has saved this step too."""
        step = self.position.step
        for name in self._lost():
            why = self._fabric.gone.get(name, "it did not come to meet the others")
            self._journal.event("gone", f"cluster {name} is gone ({why}); the chain waits for it", step)
        if step not in saved_steps(self.saver.directory):
            self._write_checkpoint(scheduled=False)
        self._is_loaded = False

    def _lost(self) -> list[str]:
        return [self._clusters[at] for at in self.trained.needed if at not in self._fabric.present]

    def _mend(self) -> bool:
        """Wait until the chain is whole, and go back with it; whether this life goes on."""
        step = self.position.step
        while True:
            while self._lost():
                time.sleep(_LOOK_S)
                with self._fabric.meeting(step) as meeting:
                    meeting.decide()
                if self._ends_early():
                    return False
                if why := self._look_who_comes():
                    self._start_again(why)
                    return False
            self._journal.close()
            try:
                self.position, _ = self._take_up(
                    [("joined", f"the chain that stood at step {step} is whole")]
                )
            except FleetError:
                self._fabric.meet_anew()
                self._fabric.begin_step(step)
                if not self._lost():
                    raise
            else:
                break
        if self._copies is not None:
            self._copies.saved(checkpoint_path(self.saver.directory, self.position.step))
        return True

    def _look_who_comes(self) -> str:
        """Returns why all are to start again, if they are.

        Raises:
            BrokenChainError: a member is back before anybody has missed it.
        """
        _, newcomers = self._fabric.meet(self.position.step)
        names = [self._clusters[at] for at in newcomers if at not in self.trained.needed]
        if names:
            if self._place.is_first:
                directory = self.saver.directory
                write_adopted(directory, [name for name in adopted_by(directory) if name not in names])
            return f"cluster {' and '.join(names)} has come, and is to have layers"
        if newcomers and self._is_loaded:
            raise BrokenChainError("a cluster has started anew")
        return ""

    def save(self, *, scheduled: bool = True) -> None:
        if self._is_loaded:
            super().save(scheduled=scheduled)

    def _batches(self) -> list[Batch]:
        """Of what all clusters would read without a chain, one after the other."""
        read, shares = self.position.consumed_by, self._recipe.batches(self._topology)
        sequences = torch.cat(
            [
                text.sequences(read.get(text.cluster, self.position.step * share), share)
                for text, share in zip(self._texts, shares, strict=True)
            ]
        )
        return [
            self.data.collate(sequences[first:end])
            for first, end in self._place.shares(len(sequences), self._recipe.train.accumulation)
        ]

    def _sync(self, report: StepReport) -> tuple[StepReport, list[SyncReport]]:
        """Each cluster's log has the loss, which the last one has found, and an equal part of the tokens."""
        tokens = split_batch(report.tokens, [1] * len(report.reading))[
            report.reading.index(self._place.index)
        ]
        return super()._sync(replace(report, own_tokens=tokens, own_loss=report.loss))
