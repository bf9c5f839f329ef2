"""`FleetManager`: expert placement, synchronization and fault tolerance for a user's own training loop."""

from __future__ import annotations

import atexit
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import replace
from os import PathLike
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import DataLoader

from moe_fragment.backends.base import Backend
from moe_fragment.building.pipeline_partition import NoLayersError
from moe_fragment.checkpoint.progress import Progress
from moe_fragment.checkpoint.train_state import ModelInfo
from moe_fragment.checkpoint.user_state import Stateful
from moe_fragment.data.batch import Batch
from moe_fragment.fabric import FleetError
from moe_fragment.fault_tolerance.expert_backup import ExpertBackup
from moe_fragment.launch.startup_phases import announce_phase
from moe_fragment.models.attention.sdpa_backends import avoid_cudnn_attention
from moe_fragment.models.materialize import Weights
from moe_fragment.models.save_guard import guard_saving
from moe_fragment.run_directory import (
    CheckpointError,
    make_directory,
    read_failed_over,
    request_restart,
)
from moe_fragment.runtime.connection import connect_to_fleet
from moe_fragment.runtime.context import RunContext
from moe_fragment.runtime.data_source import open_loader
from moe_fragment.runtime.hooks import HookDispatcher, Hooks
from moe_fragment.runtime.inference.control import Inference
from moe_fragment.runtime.loop import TrainLoop
from moe_fragment.runtime.model_saving.saver import ModelSaver
from moe_fragment.runtime.process_group import World, init_world, launcher_settings
from moe_fragment.runtime.rank import RankInfo
from moe_fragment.runtime.rank_model import RankModel
from moe_fragment.runtime.schedule import Schedule
from moe_fragment.runtime.setup import (
    check_arguments,
)
from moe_fragment.runtime.step import BatchSource, Step
from moe_fragment.runtime.stopping import TrainingStopped
from moe_fragment.runtime.validation import Result, ValidationRule
from moe_fragment.schema import ConfigError
from moe_fragment.settings.cluster_list import check_cluster_list
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.model import ModelConfig
from moe_fragment.settings.stage import check_same_objective
from moe_fragment.sync.outer_check import check_outer_optimizer
from moe_fragment.sync.outer_optimizer import OuterOptimizer


class Callback(Hooks):
    """Base class for logging, evaluation and experiment trackers. Override only the hooks that you need.

    Every hook runs on every rank; check `self.fleet.rank.is_first` to act once per cluster. Only `evaluate` may
    communicate with other clusters.
    """

    fleet: FleetManager
    """The manager that calls the hooks, set by `FleetManager.prepare`."""


class FleetManager:
    """Connects one rank to the fleet and runs its optimizer steps, checkpoints and recovery.

    Call every method on all ranks of all clusters, in the same order, unless noted.

    Example:
        ```python
        with FleetManager.from_env() as fleet:
            model = fleet.build("Qwen/Qwen3-30B-A3B", lora=LoraConfig(r=16))
            fleet.prepare(model, OptimizerConfig(learning_rate=1e-4), data=loader, steps=1000)
            for step in fleet.steps():
                with step:
                    step.forward_backward(lambda log_probs, batch: -log_probs)
        ```

    Args:
        config: the topology and the placement, sync, checkpoint and time-out settings.
        world: the result of `init_world`.
        facts: further JSON values, by name, that must equal those of the other clusters for this cluster to join.

    Attributes:
        rank: this process's cluster, and its rank within the cluster.
        device: the device that this rank computes on.
        directory: this cluster's directory for checkpoints and the run log.
        fabric: the communication layer between clusters.

    Raises:
        FleetError: too few clusters joined in time, or their settings or package versions differ.
    """

    def __init__(self, config: FleetConfig, world: World, *, facts: Mapping[str, Any] | None = None) -> None:
        self.world = world
        self.device = world.device
        self.topology = config.fleet()
        name = world.cluster
        names = self.topology.names
        groups = tuple(map(config.tensor_parallel_size, names))
        self.rank = RankInfo(
            name, names.index(name), world.local_rank, self.topology.sizes, config.stages_of(name), groups
        )
        self.directory = config.run_directory / name
        self._progress = Progress()
        self._hooks = HookDispatcher(self._progress)
        self._prepared: TrainLoop | None = None
        self._validation_rule: ValidationRule | None = None  # the Trainer has its own schedule
        self._is_configured_as_lost = name in config.placement.failed_over
        self._settings_fingerprint = config.fingerprint()
        self._loading = ExitStack()
        self._cleanup = ExitStack()
        self._cleanup.callback(self._finish_uploads)  # runs last
        check_cluster_list(config)
        rates = config.backup_rates(name)
        self._backup = ExpertBackup(self.directory, names, rates) if rates and self.rank.is_first else None
        config = config.with_failover({*config.placement.failed_over, *read_failed_over(self.directory)})
        self.fabric = connect_to_fleet(config, self.topology, world, self.rank, self._backup, facts or {})
        self.config = config.with_failover(self.fabric.failed_over)
        self._cleanup.callback(self.fabric.close)
        if self._backup is not None:
            self._backup.present = lambda: self.fabric.present
            self._cleanup.callback(self._backup.close)
        self._model = RankModel(self.fabric, self._hooks, self.directory)
        self._inference = Inference(self.fabric, self.device)
        self._cleanup.callback(self._inference.stop)
        self._model_saver: ModelSaver | None = None
        self._cleanup.enter_context(avoid_cudnn_attention())

    @classmethod
    def from_env(cls) -> FleetManager:
        """Join the fleet from a script that `moe-fragment launch --script` or `join --script` has started.

        This selects the rank's device and initializes the default process group, which spans one cluster. The other
        clusters then wait up to `fabric.load_timeout` for this one to call `prepare`.
        """
        config, cluster, coordinator = launcher_settings()
        fleet = cls(config, init_world(config, cluster=cluster, coordinator=coordinator))
        fleet._loading.enter_context(fleet.local_work(loading=True))
        atexit.register(fleet.close)
        announce_phase("building the model")
        return fleet

    def build(
        self,
        model: str | PathLike[str] | ModelConfig,
        *,
        lora: Any = None,
        tokenizer: Any = None,
        stop_token_id: int | None = None,
        trust_remote_code: bool = False,
        lazy: bool = False,
        parallelize_fn: Callable[[Any], object] | None = None,
        reference: bool | None = None,
        **options: Any,
    ) -> Any:
        """Return a transformers MoE model that holds only this rank's part of the weights, on its device.

        The fleet's configuration sets the precision and the layout: ZeRO, and expert, tensor and pipeline parallelism.
        Weights are read one tensor at a time. Pass the result to `prepare`.

        Args:
            model: a name on the Hugging Face Hub, a directory, or a recipe's `model` section. For a peft adapter, a
                run directory or a run's address in a bucket, training continues that adapter or model.
            lora: a `LoraConfig` of this package or of peft. Default: full fine-tuning.
            tokenizer: the tokenizer of the data. The vocabulary grows to fit it. Default: the model's own.
            stop_token_id: the token that ends an answer in the data. The exported model stops at it, and LoRA also
                trains its embedding if the model has not learned it.
            trust_remote_code: whether the model's own tokenizer may run its Python code.
            lazy: whether to stay on the meta device until `prepare`, which skips the weights that a checkpoint
                replaces. A pipeline is always lazy, because its partition depends on the batch size.
            parallelize_fn: a function that applies `fully_shard` to the fragmented model, before its weights are
                loaded. The model then trains with FSDP2 instead of DeepSpeed.
            reference: whether the loss needs the initial model, as DPO does. Unless it trains new adapters, each
                rank then keeps a copy of its trainable weights in host memory. Default: only for a continued adapter.
            **options: further fields of a recipe's `model` section, such as `compile`, `activation_checkpointing`,
                `freeze` or `expert_quantization`.

        Raises:
            ConfigError: the model cannot be loaded, or does not suit the configuration or the run's checkpoints.
            FleetError: the clusters differ in their arguments or pretrained weights.
        """
        if self._model.builder is not None or self._prepared is not None:
            raise RuntimeError(
                "the manager already has a model; call FleetManager.build() once, before prepare()"
            )
        load = not lazy and self.config.mode.replicates_trunk and self.rank.stages == 1
        with self.local_work(loading=True):
            built = self._model.build(
                self.config,
                self._model.agree_on_settings(self.config, model, lora, options),
                tokenizer=tokenizer,
                stop_token_id=stop_token_id,
                trust_remote_code=trust_remote_code,
                parallelize_fn=parallelize_fn,
                reference=reference,
                load=load,
            )
            if load:
                self._inference.attach(built)
        return built

    def fragment(self, model: Any) -> Any:
        """Keep only this cluster's experts in a transformers MoE model, and dispatch tokens to the remote ones.

        The model must have the same weights on all clusters. It is modified in place and returned. Call this method
        before moving the model to its device, creating the optimizer, or wrapping the model in DDP or DeepSpeed.
        """
        return self._fragment(model, None)

    def _fragment(self, model: Any, weights: Weights | None) -> Any:
        """Fragment a loaded model, or one on the meta device whose pretrained values are in `weights`."""
        self._model.fragment(self.config, model, weights)
        self._inference.attach(model)
        return model

    def prepare(
        self,
        model: Any,
        optimizer: Any = None,
        *,
        steps: int,
        finish_data: bool = False,
        data: DataLoader[Any] | BatchSource | None = None,
        shard_data: bool = True,
        data_seed: int | None = None,
        global_batch_size: int | None = None,
        gradient_accumulation_steps: int | None = None,
        sequence_length: int = 1024,
        lr_scheduler: Any = None,
        max_grad_norm: float | None = None,
        outer_optimizer: OuterOptimizer | None = None,
        tokenizer: Any = None,
        state: Mapping[str, Stateful] | None = None,
        callbacks: Sequence[Callback] = (),
        info: ModelInfo | None = None,
        objective: str = "",
    ) -> None:
        """Take over the optimizer step, then start a new run, resume from the latest checkpoint, or rejoin.

        Args:
            model: the result of `build` or `fragment`. With a torch optimizer, it may be wrapped in
                `DistributedDataParallel` or a DeepSpeed engine, or sharded with `fully_shard`.
            optimizer: an `OptimizerConfig` for a model from `build`, which defaults to AdamW. Otherwise the model's
                torch optimizer, or None for a DeepSpeed engine.
            steps: number of optimizer steps in the whole run.
            finish_data: whether `steps` stands for a number of epochs. The run then takes further steps until it has
                trained on the samples of `steps` full batches, and `lr_scheduler` advances with the samples.
            data: the source of `Step.batches`. The `batch_size` of a `DataLoader` is the micro-batch size of one rank.
            shard_data: whether all clusters have the same `DataLoader` and divide it. Pass False for site-local data.
            data_seed: seed of a `DataLoader` that shuffles. Default: `train.seed`.
            global_batch_size: samples per step over all clusters. Default: full micro-batches on every rank.
            gradient_accumulation_steps: micro-batches per rank and step. Default: the DeepSpeed engine's, or 1.
            sequence_length: rough number of tokens per sample. It scales gradients until the exact count is known,
                and a pipeline is partitioned for it.
            lr_scheduler: a scheduler, which the manager steps, or a function from the step index to the learning
                rate of all parameter groups. Default: the DeepSpeed engine's scheduler, if any.
            max_grad_norm: threshold for gradient clipping. Default: the DeepSpeed engine's, or no clipping.
            outer_optimizer: replaces the outer SGD of DiLoCo and the asynchronous strategies (`sync.outer`).
            tokenizer: saved beside the checkpoints for `moe-fragment export`. Default: that of `build`.
            state: further objects to checkpoint, by name, each with `state_dict` and `load_state_dict`. They are not
                sent between clusters, so they may be stale after a rejoin; check `restored_steps`.
            callbacks: hooks for logging, evaluation and trackers.
            info: a description of the whole model. Default: derived from `model`.
            objective: a name for the loss, such as `sft` or `dpo`. The model card shows it, and the run does not
                resume under another one.

        Raises:
            ConfigError: an argument is unsupported, or the run's checkpoints belong to another model.
            FleetError: the clusters differ in their arguments or initial weights, or another cluster cannot start.
        """
        if self._prepared is not None:
            raise RuntimeError("FleetManager.prepare() was already called; a manager trains one model once")
        self._loading.close()
        check_arguments(data, lr_scheduler, state or {})
        _check_callbacks(callbacks)
        check_same_objective(self.config, objective)
        with self.local_work(loading=True):
            schedule = Schedule(
                steps,
                global_batch_size,
                gradient_accumulation_steps,
                sequence_length,
                max_grad_norm,
                finish_data,
                check_outer_optimizer(outer_optimizer, self.config.sync, self.device),
            )
            backend = self._create_backend(model, optimizer, schedule, data)
            if isinstance(data, DataLoader):
                cluster = self.rank.cluster_index
                data = open_loader(
                    data, self.config, cluster, self._cleanup, shard=shard_data, seed=data_seed
                )
            context = RunContext(self.config, self.topology, self.rank, self.directory, self.fabric)
            executor, train_state = self._model.start_training(
                context, backend, info, tokenizer, sequence_length, outer_optimizer
            )
        train_state = replace(
            train_state,
            data_fingerprint="" if data is None else data.fingerprint,
            base_fingerprint=self._model.base_fingerprint(train_state.info),
            objective=objective,
            settings_fingerprint=self._settings_fingerprint,
        )
        self._prepared = TrainLoop(
            context,
            self._progress,
            self._hooks,
            executor,
            train_state,
            data=data,
            lr_schedule=lr_scheduler or backend.lr_scheduler,
            backup=self._backup,
            watchdog=self.world.watchdog,
            finishes_data=finish_data,
            validation_rule=self._validation_rule,
        )
        for name, stateful in (state or {}).items():
            self._loop.checkpointer.register(name, stateful)
        self.callbacks = [self._loop.logger, *self._model.start_compiling(self.config, backend), *callbacks]
        for callback in callbacks:
            callback.fleet = self
        self._cleanup.callback(self._loop.executor.sync.close)
        self._loop.start(self._cleanup)
        self._enable_model_access(context, backend.module if isinstance(model, Backend) else model)
        if self.rank.is_first and self.config.script is not None:
            self._cleanup.callback(self._loop.warn_if_unsaved)
        if not self.config.train.profile_only:
            announce_phase("taking the first step")

    def _enable_model_access(self, context: RunContext, model: Any) -> None:
        """Set up `inference` and `save_model` for `model`, which includes its wrappers."""
        loop = self._loop
        guard_saving(model)
        self._inference.start(self.backend.module, model, loop.between_steps)
        self._model_saver = ModelSaver(
            context, self._hooks, loop.checkpointer, loop.between_steps, model, self._model.frozen_weights
        )
        self._cleanup.callback(setattr, self, "_model_saver", None)

    def _create_backend(self, model: Any, optimizer: Any, schedule: Schedule, data: object) -> Backend:
        try:
            self.config, backend = self._model.create_backend(self.config, model, optimizer, schedule, data)
        except NoLayersError as error:
            if self._is_configured_as_lost:
                raise ConfigError(
                    f"placement.failed_over: {error}; to use this cluster again, remove it from "
                    "placement.failed_over and restart all clusters"
                ) from None
            self.request_restart(str(error))
            raise TrainingStopped(0) from None
        return backend

    @property
    def _loop(self) -> TrainLoop:
        if self._prepared is None:
            raise RuntimeError("the manager has no model yet; call FleetManager.prepare() first")
        return self._prepared

    @property
    def callbacks(self) -> list[Hooks]:
        """The built-in hooks, starting with the run logger, followed by the callbacks passed to `prepare`."""
        return self._hooks.callbacks

    @callbacks.setter
    def callbacks(self, callbacks: list[Hooks]) -> None:
        self._hooks.callbacks = callbacks

    @property
    def backend(self) -> Backend:
        """The wrapper around the model and optimizer that were passed to `prepare`."""
        return self._loop.executor.engine

    @property
    def progress(self) -> Progress:
        """The completed steps (`step`), the run's length (`last_step`), and this cluster's samples (`consumed`)."""
        return self._loop.progress

    @property
    def restored_steps(self) -> Mapping[str, int]:
        """The checkpoint step from which each user object was restored, by name.

        The objects are those passed as `state` to `prepare`. After this cluster rejoins the fleet, they may be older
        than the model. A value of 0 means that the object was not restored.
        """
        return self._loop.checkpointer.restored_steps

    def steps(self) -> Iterator[Step]:
        """Yield the remaining steps of the run. A step that failed on any cluster is yielded again.

        Between steps, the manager admits rejoining clusters, evaluates and saves checkpoints.

        Raises:
            TrainingStopped: the run was interrupted, this cluster was preempted, or the fleet restarts.
            FleetError: too few clusters are left, or steps keep failing. The state is saved first.
        """
        return self._loop.steps()

    def single_step(self) -> Iterator[Step]:
        """Yield a `Step` context manager in which to run a single training step.

        If the step fails on any cluster, it is yielded again so that the caller can retry it. Unlike `steps`, this
        method skips evaluation and checkpoints, and does not let lost clusters rejoin.
        """
        return self._loop.attempts()

    def save_checkpoint(self) -> None:
        """Save a checkpoint now, unless the current step has already been saved.

        Call this method between steps. It returns when the checkpoint is complete, and deletes no older ones.
        """
        if self._loop.executor.is_in_step:
            raise RuntimeError(
                "save_checkpoint() was called during a step; call it after the `with step:` block, or use "
                "request_checkpoint()"
            )
        try:
            self._loop.saver.save_once(scheduled=False)
        except CheckpointError as error:  # a ConfigError would tell the launcher that a restart is futile
            raise FleetError(str(error)) from None

    def request_checkpoint(self) -> None:
        """Start a background checkpoint before the next step. `train.keep_checkpoints` prunes older ones."""
        self._loop.save_requested = True

    def save_model(
        self,
        directory: str | Path,
        *,
        cluster: str | None = None,
        merge: bool = False,
        dtype: torch.dtype | None = None,
    ) -> Path | None:
        """Write the whole model, or its LoRA adapter, for `from_pretrained`. Call this between steps or after the last.

        One cluster receives the weights that it lacks, and its first rank writes the files. All ranks wait for that.
        Frozen weights that the script has changed are saved as they are, and an adapter then names no base model.

        Args:
            directory: where to write. An earlier model there is replaced, and unrelated files are kept.
            cluster: the name of the cluster that writes. Default: the first one that is training.
            merge: write the model with its adapter merged, instead of only the adapter.
            dtype: the dtype of the written weights. Default: the model's, or fp32 for an adapter.

        Returns:
            The directory on the rank that wrote it, and None on all other ranks.

        Raises:
            ConfigError: the model cannot be exported, or its files cannot be written.
            ModelUnavailableError: the weights of another cluster are out of reach.
        """
        if self._model_saver is None:
            raise RuntimeError("call save_model() after FleetManager.prepare() and before close()")
        writer = self._model_saver.save(Path(directory), cluster=cluster, merge=merge, dtype=dtype)
        return Path(directory) if writer == self.rank.cluster and self.rank.is_first else None

    def inference(self) -> AbstractContextManager[None]:
        """Return a context manager in which each rank may run any number of forward passes or `generate` calls.

        The model runs in eval mode, without gradients. At the end of the block, a rank serves the other ranks until
        all have finished. The ranks of a tensor-parallel group must pass the same inputs.

        Between steps, a failed exchange is repeated, and a lost cluster's experts are replaced as in training. Inside
        a step, tokens are routed as in that step, and a failure discards the step.

        Raises:
            ConfigError: the model is split into pipeline stages.
            ModelUnavailableError: some experts are out of reach. The current step is saved, and training can continue.
        """
        return self._inference.block()

    def local_work(self, *, loading: bool = False) -> AbstractContextManager[None]:
        """Return a context manager that keeps other clusters from timing out during slow work between steps.

        The other clusters wait for up to `fabric.load_timeout`. This call is not collective.

        Set `loading=True` if the work may hold Python's GIL for seconds, as loading a model does. Such work delays this
        process's heartbeats, and the flag makes the fleet tolerate the delay.
        """
        return self.fabric.busy(self.config.fabric.load_timeout_s, loading=loading)

    def batch_shares(self) -> tuple[int, ...]:
        """Return the number of samples that each cluster reads in the current step. Not collective."""
        return self._loop.assignment.shares

    def stop_requested(self) -> bool:
        """Return whether the launcher has asked the fleet to stop.

        A loop over `FleetManager.steps()` stops automatically and does not need to call this method.
        """
        return self._loop.stops.is_requested()

    def request_restart(self, reason: str) -> None:
        """Ask the launcher to restart this cluster after its processes exit.

        Use this method when this cluster cannot join the running fleet yet. For example, the other clusters may have
        already divided the pipeline stages among themselves. The call also tells them that this cluster wants to join.
        """
        self.fabric.join()
        if self.rank.is_first:
            make_directory(self.directory)
            request_restart(self.directory, reason)

    def wait_for_peers(self) -> None:
        """Wait until all clusters have reached this cluster's current step.

        This is needed only in asynchronous training, where clusters advance independently. Call this method from
        `Callback.evaluate`.
        """
        self._loop.outer.wait_for_peers()
        self._loop.replicas.update(self.progress)

    def check_arithmetic(self, batch: Batch) -> None:
        """Compute the loss of the same `batch` on all ranks. Call this method during an evaluation.

        `moe-fragment diagnose` compares the losses to detect faulty hardware.
        """
        self._loop.logger.integrity.recompute(batch)

    def log_evaluation(
        self, loss: float, tokens: int, metrics: Mapping[str, float] | None = None, *, dataset: str = ""
    ) -> None:
        """Log the held-out loss of the current step, and further metrics; collective over the cluster only.

        The step with the lowest loss is saved and kept as the best checkpoint. For that, call this method in
        `Callback.evaluate`, or after the `with step:` block. Only the first loss of a step counts.

        Args:
            loss: the mean loss.
            tokens: the number of tokens in that mean.
            metrics: further values to log, by name.
            dataset: a name or hash of the held-out data. When it changes, earlier losses are no longer compared.
        """
        if self._loop.evaluations.must_skip():  # a cluster was lost during the evaluation
            return
        self._loop.validation.report(Result(value=float(loss), weight=int(tokens), dataset=dataset))
        self._loop.logger.log_evaluation(loss, tokens, metrics or {})
        for callback in self.callbacks:
            callback.post_evaluation(loss, tokens)

    def log_event(self, kind: str, message: str, step: int | None = None, **fields: Any) -> None:
        """Add an entry to the event log, by default at the current step. Only a cluster's first rank writes it."""
        self._hooks.log_event(kind, message, step, **fields)

    def close(self) -> None:
        """Close the callbacks and the run log, and leave the fleet. Further calls have no effect.

        With `train.remote_storage`, the cluster's first rank then waits until its last checkpoint is uploaded.
        """
        atexit.unregister(self.close)
        with self._cleanup as cleanup, self._loading:
            for callback in reversed(self.callbacks):
                cleanup.callback(callback.close)
            cleanup.callback(self.callbacks.clear)
            if self._prepared is not None:
                self._prepared.saver.tracker.close()

    def _abandon(self) -> None:
        """Leave the fleet from any thread, and save nothing more. The process must then exit."""
        if self._prepared is not None:
            self._prepared.saver.has_valid_state = False
        self.fabric.leave_before_exit()

    def _finish_uploads(self) -> None:
        if self._prepared is not None:
            self._prepared.uploads.finish(is_run_finished=self._prepared.is_finished)

    def __enter__(self) -> FleetManager:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _check_callbacks(callbacks: Sequence[object]) -> None:
    for callback in callbacks:
        if not isinstance(callback, Callback):
            raise ConfigError(
                f"FleetManager.prepare: callbacks must be Callback instances, got {type(callback).__name__}"
            )
