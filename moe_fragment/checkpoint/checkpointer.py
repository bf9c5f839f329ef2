"""Saves and loads the training state of one cluster."""

from __future__ import annotations

import contextlib
import copy
import logging
import math
import re
from collections.abc import Callable, Collection
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any

import torch

from moe_fragment.catalog.evaluation import Evaluation
from moe_fragment.catalog.first_saves import delete_first_saves
from moe_fragment.catalog.identity import Identity
from moe_fragment.catalog.lost_experts import add_saved_step
from moe_fragment.checkpoint.background import BackgroundWriter
from moe_fragment.checkpoint.canonical_state import WEIGHT
from moe_fragment.checkpoint.compatibility import check_compatible
from moe_fragment.checkpoint.format import Checkpoint, CheckpointError, Manifest, save
from moe_fragment.checkpoint.health import EXPLODED, CheckpointHealth, LossTrend, find_exploded, judge_state
from moe_fragment.checkpoint.milestones import add_milestone
from moe_fragment.checkpoint.progress import Progress
from moe_fragment.checkpoint.rank_file import Tensors
from moe_fragment.checkpoint.retention import ProtectedSteps
from moe_fragment.checkpoint.snapshot import rank_tensors, restore_rank, sync_reader
from moe_fragment.checkpoint.tokenizer_files import save_tokenizer_files
from moe_fragment.checkpoint.train_state import TrainState
from moe_fragment.checkpoint.user_state import Stateful, collect_user_state, read_user_state, serialize
from moe_fragment.checkpoint.vocabulary_record import OTHER_VOCABULARY
from moe_fragment.fabric import Fabric
from moe_fragment.models.peft_support import peft_configs
from moe_fragment.run_directory import MANIFEST, DamagedError, RunLock
from moe_fragment.schema import ConfigError
from moe_fragment.sync.buffer_ranges import BufferRanges
from moe_fragment.sync.magnitude import is_exploded
from moe_fragment.sync.sharded_state import step_counts

log = logging.getLogger(__name__)


class Checkpointer:
    """Writes and loads the checkpoints in a cluster's run directory, and retains the newest `keep` and `milestones`."""

    def __init__(
        self, directory: Path, fabric: Fabric, state: TrainState, *, keep: int, milestones: int = 0
    ) -> None:
        self.directory = directory
        self.fabric = fabric
        self.state = state
        self.protected = ProtectedSteps(lockstep=state.sync.lockstep)
        self.identity = Identity()
        """The start that this cluster trains in. A resume or a rejoin sets it."""
        self._participants: set[int] = set()
        """The clusters that were to write the last scheduled checkpoint."""
        self.restored_steps: dict[str, int] = {}
        """The step from which each registered object was restored, or 0 if it kept its initial state."""
        self.data_split: dict[str, Any] = {}
        """How the data is divided among the clusters, if the data source says so."""
        self.evaluation: Evaluation | None = None
        """The evaluation of the current weights, which a checkpoint of its step records."""
        self.writer = BackgroundWriter(fabric)
        self._has_tokenizer = self._has_warned = False
        self._user_loaders: dict[str, Callable[[Stateful], int]] = {}
        self._name = fabric.names[fabric.cluster]
        self._keep = keep
        self._milestones = milestones
        self.loss_trend = LossTrend(self._name)
        self.saved_health = CheckpointHealth()
        """The health of the last checkpoint. For a background save, it is valid once that is complete."""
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
        self._registered[name] = stateful
        self.restored_steps[name] = 0

    def lock(self) -> None:
        """Lock the run directory on rank 0. Raise `ConfigError` if another run holds it or it is not writable."""
        if self.fabric.local_rank == 0 and self._lock is None:
            self._lock = RunLock(self.directory)

    def save(
        self,
        progress: Progress,
        *,
        scheduled: bool = True,
        background: bool = False,
        alone: bool = False,
        as_best: bool = False,
        newcomers: Collection[int] = (),
    ) -> None:
        """Write a checkpoint. Collective over the cluster.

        Pass `scheduled=False` if the other clusters may not save a checkpoint at this step. No old checkpoints are then
        deleted, because the fleet may need them to resume from a common step. Pass `alone=True` if this cluster stops
        while the others train on at their own pace. With `as_best`, an unscheduled save is no step to resume from, but
        only the best one. It then deletes what a scheduled save would, because it may recur any number of times.
        `newcomers` are the clusters that will start from this checkpoint, and have not trained its step.

        With `background`, return as soon as the state is copied to host memory; `writer.collect` gives the outcome. If
        the copy does not fit, the checkpoint is written before this method returns.

        Raises:
            CheckpointError: the checkpoint cannot be written. Earlier ones are untouched.
        """
        self.wait()
        self._note_losses()
        common = self.protected.common
        if self.fabric.local_rank == 0 and common and common < progress.step and self._is_fleet_complete:
            delete_first_saves(self.directory)  # the fleet has committed a checkpoint
        if scheduled:  # All clusters then record the same steps.
            progress.milestones = add_milestone(progress.milestones, progress.step, self._milestones)
        trained = [self.fabric.names[each] for each in self.fabric.contributing if each not in newcomers]
        progress.first_saved_steps = add_saved_step(progress.first_saved_steps, progress.step, trained)
        manifest, tensors = self._collect(progress)
        manifest = replace(manifest, saved_alone=alone)
        write = partial(
            self._inspect_and_save,
            manifest,
            judge_state(self.state.sync.layout.health, self.loss_trend),
            rank=self.fabric.local_rank,
            keep=self._keep if scheduled or as_best else None,
            confirmed=common or 0,
            pending=self.protected.steps,
        )
        if not (background and self._start_writer(progress.step, tensors, write)):
            write(tensors, gather=self.fabric.cluster_gather, beside=self._write_tokenizer)
        if scheduled:
            self._participants = {*self.fabric.contributing}
            self.protected.add(progress.step, background=background)
        elif not as_best:
            self.protected.add_uncertain(progress.step)

    def _inspect_and_save(
        self,
        manifest: Manifest,
        health: CheckpointHealth,
        tensors: Tensors,
        *,
        gather: Callable[[Any], list[Any]],
        **options: Any,
    ) -> Path:
        """Complete `health` from the tensors, and write the checkpoint. This may run in the background."""
        exploded = next(filter(None, gather(find_exploded(tensors))), "")
        self.saved_health = replace(health, corruption=exploded or health.corruption)
        return save(
            self.directory, replace(manifest, health=self.saved_health), tensors, gather=gather, **options
        )

    def save_temporary(self, directory: Path) -> Path:
        """Write the current weights as step 0 below another directory. Collective over the cluster."""
        manifest, tensors = self._collect(Progress())
        fabric = self.fabric
        return save(
            directory, manifest, tensors, rank=fabric.local_rank, gather=fabric.cluster_gather, keep=None
        )

    def save_weights(
        self,
        directory: Path,
        progress: Progress,
        frozen_shapes: dict[str, list[int]],
        frozen: dict[str, torch.Tensor],
    ) -> Path:
        """Write only the weights and buffers below another directory. Collective over the cluster.

        `frozen` holds this rank's tensors, by key, of the further parameters that `frozen_shapes` names.
        """
        manifest, tensors = self._collect(progress)
        tensors |= frozen
        sizes = manifest.sizes | {name: math.prod(shape) for name, shape in frozen_shapes.items()}
        return save(
            directory,
            replace(manifest, user_state={}, sizes=sizes, shapes=manifest.shapes | frozen_shapes),
            {key: tensor for key, tensor in tensors.items() if key.partition("|")[0] in (WEIGHT, "buffer")},
            rank=self.fabric.local_rank,
            gather=self.fabric.cluster_gather,
            keep=None,
            beside=self._write_tokenizer,
        )

    def wait(self) -> None:
        """Block until no checkpoint is being written in the background. Not collective."""
        self.writer.wait()

    def _start_writer(self, step: int, tensors: dict[str, torch.Tensor], write: Callable[..., Path]) -> bool:
        if not self._has_tokenizer:  # tokenizers are not thread-safe
            with contextlib.suppress(OSError):  # the blocking save reports it
                self._write_tokenizer()
        if not self.fabric.cluster_min(int(self._has_tokenizer)):
            return False
        problem = self.writer.start(step, tensors, write)
        if problem and not self._has_warned and self.fabric.local_rank == 0:
            self._has_warned = True
            log.warning("checkpoints pause training, because %s; give the job more host memory", problem)
        return not problem

    def _collect(self, progress: Progress) -> tuple[Manifest, dict[str, torch.Tensor]]:
        """Return the manifest, and this rank's tensors, which share memory with the training state."""
        state = self.state
        rank = self.fabric.local_rank
        steps: dict[str, float] = {}
        for part in self.fabric.cluster_gather(step_counts(state.shards)):
            steps.update(part)
        is_pipeline = bool(state.info.pipeline_layers)
        needed = state.essential_clusters if is_pipeline else self.fabric.contributing
        user_state, user_tensors = collect_user_state(self._registered, self.fabric, progress.step)
        evaluation = self.evaluation
        manifest = Manifest(
            **asdict(progress),
            cluster=self._name,
            data=state.data_fingerprint,
            data_split=copy.deepcopy(self.data_split),
            placement=state.placement,
            model=state.info.config,
            sizes=state.shards.canonical_sizes,
            steps=steps,
            shapes=state.shapes,
            sync=copy.deepcopy(state.sync.state_dict()),
            optimizer=state.shards.optimizer,
            absent=[name for cluster, name in enumerate(self.fabric.names) if cluster not in needed],
            chain=state.info.pipeline_layers,
            base=state.info.base,
            objective=state.objective,
            vocabulary=state.vocabulary,
            frozen=state.info.frozen,
            compute_dtype=state.info.compute_dtype,
            user_state=user_state,
            identity=self.identity,
            evaluation=evaluation if evaluation is not None and evaluation.step == progress.step else None,
            masked=state.masks_lost_experts and not self._is_fleet_complete,
            peft={} if state.info.base else peft_configs(state.model, state.shapes),
        )
        tensors = rank_tensors(state.shards, state.sync, state.model, rank, first=state.saves_buffers)
        return manifest, tensors | user_tensors

    def load(
        self, checkpoint: Checkpoint, *, residuals: bool = True
    ) -> tuple[Progress, list[tuple[str, str]]]:
        """Load this rank's training state from a checkpoint.

        This method does not communicate. Once it has succeeded on all ranks, call `publish_masters` to copy the loaded
        master weights into the model, and `load_registered`. If it fails, another checkpoint can be loaded instead.
        With `residuals=False`, the codecs' error feedback is reset instead of loaded.

        Returns:
            The saved training progress, and a list of warnings to log. Each warning is (event kind, message).

        Raises:
            ConfigError: the checkpoint is corrupt or does not match the run.
        """
        manifest = checkpoint.manifest
        state = self.state
        rank = self.fabric.local_rank
        events = []
        self.validate(checkpoint)
        if manifest.optimizer != (optimizer := state.shards.optimizer):
            message = f"the optimizer changed from {manifest.optimizer} to {optimizer}; its state is reset"
            events.append(("optimizer_changed", message))
        restore_rank(checkpoint, state.shards, state.model, rank)
        self._restore_health(checkpoint)
        try:
            read = sync_reader(checkpoint, residuals=residuals)
            if warning := state.sync.load_state_dict(manifest.sync, read, checkpoint.holds):
                events.append(("optimizer_changed", warning))
        except CheckpointError:
            raise
        except ValueError as error:
            raise ConfigError(f"{checkpoint.path}: {error}") from None
        self._user_loaders = {
            name: read_user_state(checkpoint, name, rank, self.fabric.local_ranks)
            for name in self._registered
        }
        self.protected = ProtectedSteps(lockstep=state.sync.lockstep)
        self.evaluation = None
        return manifest.progress(), events

    def _restore_health(self, checkpoint: Checkpoint) -> None:
        """Continue the loss trend of a loaded checkpoint. If it has no record of its health, check its weights."""
        manifest = checkpoint.manifest
        shards = self.state.shards
        self.loss_trend = LossTrend(self._name)
        if manifest.health is None:
            if any(map(is_exploded, BufferRanges(shards.shards).views(shards.masters()))):
                raise DamagedError(f"{checkpoint.path / MANIFEST}: the weights have {EXPLODED}")
        elif manifest.health.loss.cluster == self._name and manifest.data == self.state.data_fingerprint:
            self.loss_trend = copy.deepcopy(manifest.health.loss)

    def load_registered(self) -> None:
        """Give the registered objects the state that `load` has read. Raise `CheckpointError` if one rejects it."""
        loaders = self._user_loaders
        self._user_loaders = {}
        for name, load in loaders.items():
            if step := load(self._registered[name]):
                self.restored_steps[name] = step

    def validate(self, checkpoint: Checkpoint, *, as_source: bool = False) -> None:
        """Check that a checkpoint was saved for this model, or raise `CheckpointError`.

        The cluster and the assignment of experts must match too, unless it only supplies parameters (`as_source`).
        """
        state = self.state
        recorded = checkpoint.manifest.objective if checkpoint.manifest.step else ""
        if recorded and state.objective and recorded != state.objective:
            raise CheckpointError(
                f"{checkpoint.path}: was trained with the objective {recorded}, and cannot resume with "
                f"{state.objective}; start a new stage from this run, under another name"
            )
        vocabulary = checkpoint.manifest.vocabulary
        if vocabulary and vocabulary != state.vocabulary and vocabulary.conflicts_with(state.tokenizer):
            raise CheckpointError(f"{checkpoint.path}: {OTHER_VOCABULARY}")
        cluster = checkpoint.manifest.cluster if as_source else self._name
        placement = None if as_source else state.placement
        check_compatible(checkpoint, cluster, placement, state.shards.canonical_sizes, state.info.config)

    def _write_tokenizer(self) -> None:
        """Save the tokenizer and generation config, which an export needs."""
        if self.fabric.local_rank == 0 and self.state.tokenizer is not None:
            save_tokenizer_files(self.directory, self.state.tokenizer, self.state.info.generation_config)
        self._has_tokenizer = True

    @property
    def _is_fleet_complete(self) -> bool:
        return bool(self.state.info.pipeline_layers) or self.fabric.contributing == self.fabric.all_clusters

    def _note_losses(self) -> None:
        if not self._participants.issubset(self.fabric.contributing):
            self._participants.intersection_update(self.fabric.contributing)
            self.protected.record_rejoin()

    def confirm_idle(self, step: int) -> None:
        """Record that no cluster runs training step `step` before its background save has finished."""
        self._note_losses()
        self.protected.confirm_idle(step)

    def confirm_step(self, step: int) -> None:
        """Record that all present clusters have reached `step`, which can allow old checkpoints to be deleted."""
        self._note_losses()
        self.protected.confirm_step(step)

    def close(self) -> None:
        """Finish the background save, and release the lock on the run directory."""
        self.writer.close()
        if self._lock is not None:
            self._lock.release()
            self._lock = None
