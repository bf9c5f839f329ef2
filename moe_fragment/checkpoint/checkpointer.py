"""A cluster's run directory while ranks are at work there: locked by the first, saved to by all."""

from __future__ import annotations

from pathlib import Path

from moe_fragment.checkpoint.canonical_state import step_counts
from moe_fragment.checkpoint.format import Manifest, save
from moe_fragment.checkpoint.progress import Position
from moe_fragment.checkpoint.snapshot import rank_tensors
from moe_fragment.checkpoint.train_state import TrainState
from moe_fragment.fabric import Fabric
from moe_fragment.models.pretrained.loading import GENERATION
from moe_fragment.run_directory import RunLock, saved_steps


class Saver:
    """Writes the checkpoints of a cluster."""

    def __init__(self, directory: Path, fabric: Fabric, state: TrainState, *, keep: int) -> None:
        self.directory = directory
        self.common_step: int | None = None
        """The newest step that all clusters have saved, as far as this one can know."""
        self._first_apart: int | None = None
        """The first step saved since, where clusters train apart: others may be far behind."""
        self._fabric, self._state, self._name = fabric, state, fabric.names[fabric.cluster]
        self._keep = keep
        self._lock: RunLock | None = None

    def lock(self) -> None:
        """Keep other runs out.

        Raises:
            ConfigError: another one is there, or the directory cannot be written.
        """
        if self._fabric.local_rank == 0 and self._lock is None:
            self._lock = RunLock(self.directory)

    def save(self, position: Position, *, scheduled: bool = True) -> None:
        """Checkpoint this cluster; collective over the cluster only.

        Args:
            position: where it is.
            scheduled: all clusters save this step, and checkpoints beyond those to keep go.

        Raises:
            CheckpointError: it cannot be written; earlier ones are untouched.
        """
        state, rank = self._state, self._fabric.local_rank
        steps: dict[str, float] = {}
        for part in self._fabric.cluster_gather(step_counts(state.shards)):
            steps.update(part)
        is_pipeline = bool(state.info.pipeline_layers)
        needed = state.essential_clusters if is_pipeline else self._fabric.reading
        manifest = Manifest(
            step=position.step,
            cluster=self._name,
            consumed=position.consumed,
            data=self._state.data_fingerprint,
            placement=self._state.placement,
            model=self._state.info.config,
            sizes=state.shards.canonical_sizes,
            steps=steps,
            shapes=self._state.shapes,
            sync=state.sync.numbers(),
            consumed_by=position.consumed_by,
            merged_by=position.merged_by,
            paces=position.paces,
            prices=position.prices,
            debts=position.debts,
            optimizer=state.shards.optimizer,
            absent=[name for cluster, name in enumerate(self._fabric.names) if cluster not in needed],
            chain=self._state.info.pipeline_layers,
            base=self._state.info.base,
        )
        first = self._state.saves_buffers
        save(
            self.directory,
            manifest,
            rank_tensors(state.shards, state.sync, state.model, rank, first=first),
            beside=self._write_tokenizer if rank == 0 and state.tokenizer is not None else None,
            rank=rank,
            gather=self._fabric.cluster_gather,
            keep=self._keep if scheduled else None,
            protect=[step for step in (self.common_step, self._first_apart) if step is not None],
        )
        if not scheduled or (not is_pipeline and self._fabric.reading != self._fabric.everybody):
            return
        if self._state.lockstep:
            self.common_step = position.step
        elif self._first_apart is None:
            self._first_apart = position.step

    def _write_tokenizer(self) -> None:
        """What an export needs besides."""
        folder = self.directory / "tokenizer"
        folder.mkdir(exist_ok=True)  # where that fails transformers only logs it
        try:
            self._state.tokenizer.save_pretrained(folder)
        except Exception as error:  # its writer has no kind of its own for a full disk
            raise OSError(str(error)) from None
        if self._state.info.generation_config is not None:
            (self.directory / GENERATION).write_bytes(self._state.info.generation_config)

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
