"""A run that takes a step of another one again (`train.replay`), for `moe-fragment diagnose --replay`.

Each cluster begins from its own checkpoints of that run, on its own hosts: they are linked, never changed. It trains up
to the step, takes it and the next, whose loss shows what the update did, and ends. Its log stays, its checkpoints go.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import torch.distributed as dist

from moe_fragment.data.batch import Batch
from moe_fragment.fault_tolerance.watchdog import PeerWatch
from moe_fragment.launch.startup_phases import tell
from moe_fragment.run_directory import adopted_by, checkpoint_path, final_path, saved_steps, write_adopted
from moe_fragment.runtime.manager import ClusterRun
from moe_fragment.runtime.process_group import World
from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe


class ReplayedRun(ClusterRun):
    """See `ClusterRun`.

    Raises:
        ConfigError: the checkpoints cannot be linked or copied.
    """

    def __init__(self, recipe: Recipe, world: World, watch: PeerWatch) -> None:
        assert recipe.train.replay is not None
        self._replay = replay = recipe.train.replay
        own = recipe.run_directory / world.cluster
        if world.local_rank == 0 and not saved_steps(own):
            _borrow(recipe.run_directory.with_name(replay.of) / world.cluster, own, before=replay.step)
        dist.barrier()
        super().__init__(recipe, world, watch)

    def train(self) -> None:
        """The steps up to the one in question; then either a checkpoint, or that step and the next."""
        tell("taking the first step")  # or a launch takes it for a cluster that has missed the end
        replay = self._replay
        last = replay.step - 1 if replay.stop_before else min(replay.step + 1, self._recipe.train.steps)
        alone = not self.trained.stepper.meets
        while self.position.step < last and not self._fabric.is_to_stop(alone=alone):
            self.step()
        if replay.stop_before and self.position.step == last:
            if last not in saved_steps(self.saver.directory):
                self.save(scheduled=False)
        elif self._place.is_first:
            shutil.rmtree(self.saver.directory / "checkpoints", ignore_errors=True)

    def _batches(self) -> list[Batch]:
        """In the step in question, if it is to run elsewhere, those of the next cluster."""
        if not self._replay.elsewhere or self.position.step + 1 != self._replay.step:
            return super()._batches()
        other = (self._place.index + 1) % len(self._clusters)
        data = self.data.of(self._clusters[other])
        shares = self._pacing.shares(self._fabric.reading)
        start = self.position.read_by(
            self._clusters[other], share=shares[other], own_share=shares[self._place.index]
        )
        return [
            data.collate(data.sequences(start + first, end - first))
            for first, end in self._place.shares(shares[other], self._recipe.train.accumulation)
        ]


def _borrow(source: Path, target: Path, *, before: int) -> None:
    """Give a cluster's run directory the checkpoints that another has of earlier steps."""
    try:
        for step in saved_steps(source):
            if step < before:
                shutil.copytree(checkpoint_path(source, step), final_path(target, step), copy_function=_link)
                if adopted := adopted_by(source):
                    write_adopted(target, adopted)
    except OSError as error:
        raise ConfigError(
            f"train.replay.of: the checkpoints of {source} cannot be taken over ({error})"
        ) from None


def _link(source: str, target: str) -> None:
    """Files of checkpoints are written once, so that two runs may share them."""
    try:
        os.link(source, target)
    except OSError:
        shutil.copy2(source, target)
