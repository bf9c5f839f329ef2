"""Saves and loads the training state of one cluster."""

from __future__ import annotations

import re
from dataclasses import asdict
from pathlib import Path
from typing import Any

from moe_fragment.checkpoint.canonical_state import step_counts
from moe_fragment.checkpoint.compatibility import check_compatible
from moe_fragment.checkpoint.format import Checkpoint, CheckpointError, Manifest, save
from moe_fragment.checkpoint.progress import Progress
from moe_fragment.checkpoint.snapshot import rank_tensors, restore_rank, sync_reader
from moe_fragment.checkpoint.train_state import TrainState
from moe_fragment.checkpoint.user_state import Stateful, collect_user_state, load_user_state, serialize
from moe_fragment.fabric import Fabric
from moe_fragment.models.peft_support import peft_configs
from moe_fragment.models.pretrained.loading import GENERATION
from moe_fragment.run_directory import RunLock, saved_steps
from moe_fragment.schema import ConfigError


class Checkpointer:
    """Writes and loads the checkpoints in a cluster's run directory, and retains the newest `keep` of them."""

    def __init__(self, directory: Path, fabric: Fabric, state: TrainState, *, keep: int) -> None:
        self.directory, self.fabric, self.state = directory, fabric, state
        self.common_step: int | None = None
        """The newest step that all clusters are known to have saved. Its checkpoint is never deleted."""
        self.restored_steps: dict[str, int] = {}
        """The step from which each registered object was restored, or 0 if it kept its initial state."""
        self.data_split: dict[str, Any] = {}
        """How the data is divided among the clusters, if the data source says so."""
        self._first_unconfirmed: int | None = None
        """The first step saved after `common_step` that other clusters may not have saved yet.

        Its checkpoint is not deleted, because it may become the newest one that all clusters have.
        """
        self._name, self._keep = fabric.names[fabric.cluster], keep
        self._registered: dict[str, Stateful] = {}
        self._lock: RunLock | None = None

    def register(self, name: str, stateful: Stateful) -> None:
        """Include an object's `state_dict` in checkpoints. Call this on all ranks of the cluster, before `load`.

        The state is never sent to other clusters, because it may depend on local experts or data. A cluster that
        rejoins the fleet loads the state from its own latest checkpoint. The state may then be older than the weights.

        The object keeps its initial state in these cases:

        * The cluster has lost its checkpoints.
        * The checkpoint has no state called `name`.
        * The ranks saved different states, and the number of ranks has changed since.

        `restored_steps[name]` is the step from which the state was restored, or 0 if it was not restored.

        Raises:
            ConfigError: the name is invalid or taken, or the object's state cannot be saved without pickle.
        """
        if not isinstance(name, str) or not re.fullmatch(r"[\w.-]+", name) or name in self._registered:
            raise ConfigError(
                f"state name {name!r} is invalid or taken; use a unique name of letters, digits, '_', '.' and '-'"
            )
        if not isinstance(stateful, Stateful):
            raise ConfigError(
                f"state {name!r} is a {type(stateful).__name__}; pass an object with state_dict() and load_state_dict()"
            )
        serialize(name, stateful)  # fails now instead of at the first checkpoint
        self._registered[name], self.restored_steps[name] = stateful, 0

    def lock(self) -> None:
        """Lock the run directory on rank 0. Raise `ConfigError` if another run holds it or it is not writable."""
        if self.fabric.local_rank == 0 and self._lock is None:
            self._lock = RunLock(self.directory)

    def save(self, progress: Progress, *, scheduled: bool = True) -> None:
        """Write a checkpoint. Collective over the cluster.

        Pass `scheduled=False` if the other clusters may not save a checkpoint at this step. No old checkpoints are then
        deleted, because the fleet may need them to resume from a common step.

        Raises:
            CheckpointError: the checkpoint cannot be written. Earlier ones are untouched.
        """
        state, rank = self.state, self.fabric.local_rank
        steps: dict[str, float] = {}
        for part in self.fabric.cluster_gather(step_counts(state.shards)):
            steps.update(part)
        is_pipeline = bool(state.info.pipeline_layers)
        needed = state.essential_clusters if is_pipeline else self.fabric.contributing
        user_state, user_tensors = collect_user_state(self._registered, self.fabric, progress.step)
        manifest = Manifest(
            **asdict(progress),
            cluster=self._name,
            data=state.data_fingerprint,
            data_split=self.data_split,
            placement=state.placement,
            model=state.info.config,
            sizes=state.shards.canonical_sizes,
            steps=steps,
            shapes=state.shapes,
            sync=state.sync.state_dict(),
            optimizer=state.shards.optimizer,
            absent=[name for cluster, name in enumerate(self.fabric.names) if cluster not in needed],
            chain=state.info.pipeline_layers,
            base=state.info.base,
            user_state=user_state,
            peft={} if state.info.base else peft_configs(state.model),
        )
        save(
            self.directory,
            manifest,
            rank_tensors(state.shards, state.sync, state.model, rank, first=state.saves_buffers)
            | user_tensors,
            beside=self._write_tokenizer if rank == 0 and state.tokenizer is not None else None,
            rank=rank,
            gather=self.fabric.cluster_gather,
            keep=self._keep if scheduled else None,
            protect=[step for step in (self.common_step, self._first_unconfirmed) if step is not None],
        )
        if not scheduled or (not is_pipeline and self.fabric.contributing != self.fabric.all_clusters):
            return
        if self.state.lockstep:
            self.common_step = progress.step
        elif self._first_unconfirmed is None:
            self._first_unconfirmed = progress.step

    def load(
        self, checkpoint: Checkpoint, *, residuals: bool = True
    ) -> tuple[Progress, list[tuple[str, str]]]:
        """Load this rank's training state from a checkpoint.

        This method does not communicate. Once it has succeeded on all ranks, call `publish_masters` to copy the loaded
        master weights into the model. With `residuals=False`, the codecs' error feedback is reset instead of loaded.

        Returns:
            The saved training progress, and a list of warnings to log. Each warning is (event kind, message).

        Raises:
            ConfigError: the checkpoint is corrupt or does not match the run.
        """
        manifest, state, rank, events = checkpoint.manifest, self.state, self.fabric.local_rank, []
        self.validate(checkpoint)
        if manifest.data != state.data_fingerprint:
            message = f"the data changed since step {manifest.step}; reading resumes at {manifest.consumed}"
            events.append(("data_changed", message))
        if manifest.optimizer != (optimizer := state.shards.optimizer):
            message = f"the optimizer changed from {manifest.optimizer} to {optimizer}; its state is reset"
            events.append(("optimizer_changed", message))
        restore_rank(checkpoint, state.shards, state.model, rank)
        try:
            read = sync_reader(checkpoint, residuals=residuals)
            state.sync.load_state_dict(manifest.sync, read, checkpoint.holds)
        except CheckpointError:
            raise
        except ValueError as error:
            raise ConfigError(f"{checkpoint.path}: {error}") from None
        for name, stateful in self._registered.items():
            if step := load_user_state(checkpoint, name, stateful, rank, self.fabric.local_ranks):
                self.restored_steps[name] = step
        return manifest.progress(), events

    def validate(self, checkpoint: Checkpoint, *, any_placement: bool = False) -> None:
        """Check that a checkpoint was saved by this cluster and for this model, or raise `CheckpointError`.

        The assignment of experts to clusters must match too, unless `any_placement` is set.
        """
        state, placement = self.state, None if any_placement else self.state.placement
        check_compatible(checkpoint, self._name, placement, state.shards.canonical_sizes, state.info.config)

    def _write_tokenizer(self) -> None:
        """Save the tokenizer and generation config, which an export needs."""
        folder = self.directory / "tokenizer"
        folder.mkdir(exist_ok=True)  # transformers would only log a failure to create it
        try:
            self.state.tokenizer.save_pretrained(folder)
        except Exception as error:  # tokenizers raises a bare Exception on a full disk
            raise OSError(str(error)) from None
        if self.state.info.generation_config is not None:
            (self.directory / GENERATION).write_bytes(self.state.info.generation_config)

    def confirm_step(self, step: int) -> None:
        """Record that all clusters have reached `step`.

        Reaching `step` implies that every cluster has saved the periodic checkpoints up to that step. The newest such
        checkpoint is protected from deletion, so that the whole fleet can resume from it.
        """
        if self._first_unconfirmed is not None:
            self.common_step = max(saved for saved in saved_steps(self.directory) if saved <= step)
            self._first_unconfirmed = None

    def close(self) -> None:
        """Release the lock on the run directory."""
        if self._lock is not None:
            self._lock.release()
            self._lock = None
