"""A cluster's run directory while ranks are at work there: locked by the first, saved to by all."""

from __future__ import annotations

from pathlib import Path

from moe_fragment.checkpoint.canonical_state import step_counts
from moe_fragment.checkpoint.format import Manifest, save
from moe_fragment.checkpoint.progress import Position
from moe_fragment.checkpoint.snapshot import rank_tensors
from moe_fragment.data.mixture import ClusterData
from moe_fragment.fabric import Fabric
from moe_fragment.models.pretrained.loading import GENERATION
from moe_fragment.run_directory import RunLock, saved_steps
from moe_fragment.runtime.rank import Place
from moe_fragment.train.train_module import Trained


class Saver:
    """Writes the checkpoints of a cluster.

    Args:
        directory: the cluster's run directory.
        place: of this rank.
        data: what is read.
        fabric: to the ranks of the cluster.
        trained: what is saved.
        keep: how many checkpoints stay.
    """

    def __init__(
        self, directory: Path, place: Place, data: ClusterData, fabric: Fabric, trained: Trained, *, keep: int
    ) -> None:
        self.directory = directory
        self.common_step: int | None = None
        """The newest step that all clusters have saved, as far as this one can know."""
        self._first_apart: int | None = None
        """The first step saved since, where clusters train apart: others may be far behind."""
        self._place, self._data, self._fabric, self._trained = place, data, fabric, trained
        self._keep = keep
        self._lock: RunLock | None = None

    def lock(self) -> None:
        """Keep other runs out.

        Raises:
            ConfigError: another one is there, or the directory cannot be written.
        """
        if self._place.is_first and self._lock is None:
            self._lock = RunLock(self.directory)

    def save(self, position: Position, *, scheduled: bool = True) -> None:
        """Checkpoint this cluster; collective over the cluster only.

        Args:
            position: where it is.
            scheduled: all clusters save this step, and checkpoints beyond those to keep go.

        Raises:
            CheckpointError: it cannot be written; earlier ones are untouched.
        """
        stepper, rank = self._trained.stepper, self._place.rank
        steps: dict[str, float] = {}
        for part in self._fabric.cluster_gather(step_counts(stepper.shards)):
            steps.update(part)
        cut = self._trained.cut
        needed = self._fabric.reading if cut is None else cut.members
        manifest = Manifest(
            step=position.step,
            cluster=self._place.cluster,
            consumed=position.consumed,
            data=self._data.fingerprint,
            placement=self._trained.placement,
            model=self._trained.configuration,
            sizes=stepper.shards.canonical_sizes,
            steps=steps,
            shapes=self._trained.shapes,
            sync=stepper.sync.numbers(),
            consumed_by=position.consumed_by,
            merged_by=position.merged_by,
            paces=position.paces,
            prices=position.prices,
            debts=position.debts,
            optimizer=stepper.shards.optimizer,
            absent=[name for cluster, name in enumerate(self._fabric.names) if cluster not in needed],
            chain=self._trained.chain,
            base=self._trained.base,
        )
        first = self._place.replica == 0
        save(
            self.directory,
            manifest,
            rank_tensors(stepper.shards, stepper.sync, stepper.engine.module, rank, first=first),
            beside=self._write_tokenizer if self._place.is_first else None,
            rank=rank,
            gather=self._fabric.cluster_gather,
            keep=self._keep if scheduled else None,
            protect=[step for step in (self.common_step, self._first_apart) if step is not None],
        )
        if not scheduled or (cut is None and self._fabric.reading != self._fabric.everybody):
            return
        if self._trained.stepper.meets:
            self.common_step = position.step
        elif self._first_apart is None:
            self._first_apart = position.step

    def _write_tokenizer(self) -> None:
        """What an export needs besides."""
        folder = self.directory / "tokenizer"
        folder.mkdir(exist_ok=True)  # where that fails transformers only logs it
        try:
            self._data.tokenizer.save_pretrained(folder)
        except Exception as error:  # its writer has no kind of its own for a full disk
            raise OSError(str(error)) from None
        if self._trained.generation is not None:
            (self.directory / GENERATION).write_bytes(self._trained.generation)

    def come_together(self, step: int) -> None:
        """All clusters have come as far as this step, and have saved what was due on the way."""
        if self._first_apart is not None:
            self.common_step = max(saved for saved in saved_steps(self.directory) if saved <= step)
            self._first_apart = None

    def close(self) -> None:
        """Let other runs in."""
        if self._lock is not None:
            self._lock.release()
            self._lock = None
