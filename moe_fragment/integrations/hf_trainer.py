"""Runs the `transformers` Trainer, or a subclass such as TRL's `SFTTrainer`, across clusters.

A cluster must retry a step after a link fails, and skip ahead when it rejoins the fleet. The Trainer's epoch loop can
do neither, so `FleetManager.steps` replaces that loop. The Trainer's data loader, `training_step`, loss, optimizer,
scheduler, callbacks, logging and evaluation remain in use.
"""

from __future__ import annotations

import copy
import inspect
import math
from collections.abc import Sized
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torch.utils.data import DistributedSampler
from transformers import TrainingArguments, set_seed

from moe_fragment.integrations import checks
from moe_fragment.integrations.balance_loss import remove_default_balance_loss
from moe_fragment.integrations.batch_statistics import count_tokens
from moe_fragment.integrations.best_model import result_of, take_early_stopping, validation_rule
from moe_fragment.integrations.engine_optimizer import optimizer_config, schedule_function
from moe_fragment.integrations.evaluation import check_evaluation, count_padding_batches
from moe_fragment.integrations.fsdp import TrainerSharding
from moe_fragment.integrations.micro_batches import MicroBatchRunner
from moe_fragment.integrations.model_loading import ModelLoader
from moe_fragment.integrations.objective import trl_objective
from moe_fragment.integrations.patching import replaced
from moe_fragment.integrations.rollouts import Rollouts, independent_sampling, works_in_rounds
from moe_fragment.integrations.trainer_state import TrainerHistory, TrainerSnapshot
from moe_fragment.models.fsdp_support import is_fully_sharded
from moe_fragment.observe.step_time import Phase
from moe_fragment.runtime.between_steps import ModelUnavailableError
from moe_fragment.runtime.global_weights import global_weights
from moe_fragment.runtime.manager import FleetManager
from moe_fragment.runtime.model_saving.local_adapter import LocalAdapterCheck
from moe_fragment.runtime.step import Step
from moe_fragment.schema import ConfigError

if TYPE_CHECKING:
    from transformers import Trainer
else:
    Trainer = object


class FleetTrainerMixin(Trainer):
    """Makes a Trainer class train across clusters. List it before the Trainer class.

    Example:
        ```python
        class FleetSFTTrainer(FleetTrainerMixin, SFTTrainer):
            pass

        fleet = FleetManager.from_env()  # before creating the training arguments
        FleetSFTTrainer(fleet=fleet, model=name, args=SFTConfig("output"), train_dataset=dataset).train()
        ```

    `train` always resumes from the fleet's latest checkpoint. Each cluster writes to `output_dir/CLUSTER`.

    `model` may be the result of `FleetManager.build`. ZeRO and expert parallelism then follow the fleet's
    configuration. A model that is named is built in that way if the configuration or `peft_config` needs it.

    Args:
        fleet: a `FleetManager` whose `prepare` method has not been called.
        shard_data: whether all clusters have the same dataset and divide it. Pass False for site-local data.

    Raises:
        ConfigError: the Trainer class, a training argument or a callback does not work across clusters.
    """

    control: Any
    _tr_loss: Any
    _globalstep_last_logged: int
    current_flos: float
    _repeat_prediction: Any = None
    _has_started = False
    _eval_tokens = 0
    _fleet_rollouts: Rollouts | None = None

    def __init__(self, *args: Any, fleet: FleetManager, shard_data: bool = True, **kwargs: Any) -> None:
        self.fleet = fleet
        self._micro_batch_runner = MicroBatchRunner()
        self._shard_data = shard_data
        given = _arguments_by_name(super().__init__, args, kwargs)
        arguments = next(
            (value for value in (*args, *kwargs.values()) if isinstance(value, TrainingArguments)), None
        )
        checks.check_class(type(self), FleetTrainerMixin)
        checks.check_arguments(arguments)
        checks.check_layout(fleet.config)
        sharding = TrainerSharding(arguments, fleet.config, fleet.device)
        loader = ModelLoader(fleet, given, arguments, sharding)
        if loader.builds and (peft_config := given.get("peft_config")) is not None:
            args = tuple(None if value is peft_config else value for value in args)
            kwargs.pop("peft_config", None)
        set_seed(getattr(arguments, "seed", 0))  # TRL initializes adapters before the Trainer seeds
        with loader.intercepting(self), sharding.hidden_from(self):
            super().__init__(*args, **kwargs)
        self._built = loader.built
        if self.args.torch_compile:  # Accelerate would compile the whole model, including its communication.
            plugin = self.accelerator.state.dynamo_plugin
            plugin.backend = type(plugin.backend).NO
            fleet._model.compiles = True
        if note := remove_default_balance_loss(self):
            fleet.log_event("balance_loss", note)
        self._uses_engine = bool(fleet.config.engine_settings)
        if not hasattr(self.model, "fragmented"):
            if self.optimizer is not None:
                raise ConfigError(
                    "the optimizer was created too early; call fleet.fragment(model) before creating it"
                )
            fleet.fragment(self.model)
        sharding.apply(self.model)
        self._is_sharded = self._uses_engine or is_fully_sharded(self.model)
        self._has_all_experts = self.model.fragmented.placement.is_fully_replicated
        self._saves_locally = self._has_all_experts and self._built is None and not self._is_sharded
        self.args.output_dir = str(Path(self.args.output_dir, fleet.rank.cluster))
        self._adapter_check = LocalAdapterCheck(self.model)
        self.args.save_only_model = True  # the optimizer state is in the fleet's checkpoints
        self.args.average_tokens_across_devices = False  # the fleet weights micro-batches by their tokens

    def train(self, resume_from_checkpoint: str | bool | None = None, **kwargs: Any) -> Any:
        """Run training until the last step.

        An interrupted run resumes from its latest checkpoint, whether or not `resume_from_checkpoint` is set. If the
        other clusters are still training, this cluster rejoins them.
        """
        args = self.args
        if not isinstance(resume_from_checkpoint, bool | None):
            raise ConfigError(
                f"resume_from_checkpoint={resume_from_checkpoint!r}: a fleet always resumes from its latest checkpoint "
                f"in {self.fleet.directory}; pass True, or load these weights as the model of a new run"
            )
        if args.eval_strategy != "no" or args.eval_on_start:
            check_evaluation(self, self.eval_dataset)
        checks.check_training(self, shard_data=self._shard_data)
        self._early_stopping = take_early_stopping(self)
        try:
            return super().train(**kwargs)
        finally:
            if self._fleet_rollouts is not None:
                self._fleet_rollouts.close()

    def evaluation_loop(self, *args: Any, **kwargs: Any) -> Any:
        """Evaluate the whole dataset on this cluster. With pinned experts, all clusters must do so together."""
        if not self._has_started and (self._is_sharded or not self._has_all_experts):
            raise ConfigError(
                "a model that is divided among ranks can be evaluated only once train() has started; to evaluate the "
                "initial model, set eval_on_start=True"
            )
        dataloader = args[0] if args else kwargs["dataloader"]
        check_evaluation(self, dataloader)
        self.model.eval()  # this must outlast the block, because TRL logs the metrics of the current mode
        with self.fleet.inference(), replaced(self, "_repeat_prediction", None):
            padding = count_padding_batches(self, dataloader)
            output = super().evaluation_loop(*args, **kwargs)
            if padding:
                snapshot = TrainerSnapshot(self)
                for _ in range(padding):
                    self._repeat_prediction()
                snapshot.restore()
        return output

    def save_model(self, output_dir: str | None = None, _internal_call: bool = False) -> None:
        """Save the whole model, or its adapter. Call this on all ranks of all clusters.

        If the experts are pinned, or the model is sharded or built by the fleet, the first cluster collects the weights
        and writes them. Otherwise, each cluster saves its own copy.
        """
        if self._saves_locally:
            super().save_model(output_dir, _internal_call)
        else:
            self.fleet.save_model(output_dir or self.args.output_dir)

    def _save(self, output_dir: str | None = None, *args: Any, **kwargs: Any) -> None:
        super()._save(output_dir, *args, **kwargs)
        if self.args.should_save:
            self._adapter_check.check(Path(output_dir or self.args.output_dir))

    def _save_checkpoint(self, model: Any, trial: Any) -> None:
        self.fleet.request_checkpoint()
        if self._saves_locally:
            super()._save_checkpoint(model, trial)

    def get_train_dataloader(self) -> Any:
        """Return the training data loader without letting Accelerate shard it.

        `FleetManager` divides the data among the ranks instead.
        """
        with replaced(self.accelerator, "prepare", lambda loader: loader):
            return super().get_train_dataloader()

    def get_total_train_batch_size(self, args: Any) -> int:
        """Return the number of samples per step over all clusters."""
        return int(args.train_batch_size * args.gradient_accumulation_steps * self.fleet.topology.world_size)

    def set_initial_training_values(self, args: Any, dataloader: Any) -> tuple[Any, ...]:
        """Compute the numbers of training steps and epochs from the total batch size of all clusters.

        The computation assumes a full batch in every step, even at the end of an epoch.
        """
        _, _, examples, _, batch_size, _, _ = super().set_initial_training_values(args, dataloader)
        if works_in_rounds(self, dataloader):
            self._fleet_rollouts = Rollouts(
                self, dataloader, self.fleet.rank, seed=self._data_seed(), shard=self._shard_data
            )
            checks.check_rounds(self, self._fleet_rollouts.round_length)
            per_epoch = self._fleet_rollouts.steps_per_epoch
        else:
            checks.check_sampling(self, dataloader)
            per_epoch = self._count_steps_per_epoch(dataloader, examples)
        self._steps_per_epoch = per_epoch
        steps = args.max_steps if args.max_steps > 0 else math.ceil(args.num_train_epochs * per_epoch)
        return (
            math.ceil(steps / per_epoch),
            math.ceil(per_epoch),
            examples,
            steps * batch_size,
            batch_size,
            None,
            steps,
        )

    def _count_steps_per_epoch(self, loader: Any, examples: int) -> float:
        if isinstance(loader.sampler, Sized) and not isinstance(loader.sampler, DistributedSampler):
            examples = len(loader.sampler)  # a sampler may skip or oversample rows
        ranks = self.fleet.topology.world_size if self._shard_data else self.fleet.world.size
        micro_batch_size = loader.batch_size or self.args.train_batch_size
        return float(examples / (micro_batch_size * self.args.gradient_accumulation_steps * ranks))

    def _data_seed(self) -> int:
        return int(self.args.seed if self.args.data_seed is None else self.args.data_seed)

    def _prepare_for_training(self, max_steps: int, loader: Any, checkpoint: None) -> tuple[Any, Any]:
        if self._is_sharded:
            # This adds autocast, and keeps Accelerate from wrapping the model in DDP later.
            self.accelerator.prepare_model(self.model, device_placement=False, evaluation_mode=True)
            self.model._is_accelerate_prepared = True
        model, loader = super()._prepare_for_training(max_steps, loader, checkpoint)
        optimizer = self.optimizer.optimizer  # without Accelerate's wrapper
        schedule = self.lr_scheduler
        if self._uses_engine:
            schedule = schedule_function(schedule, optimizer)
            optimizer = optimizer_config(optimizer, model)
        rollouts = self._fleet_rollouts
        state: dict[str, Any] = {"trainer": TrainerHistory(self.state)}
        if rollouts is not None:
            state["rollouts"] = rollouts
        if getattr(self.args, "sync_ref_model", False):
            state["reference"] = vars(self)["ref_model"]
        self.fleet._validation_rule = validation_rule(self, self._steps_per_epoch, self._early_stopping)
        self.fleet.prepare(
            model,
            optimizer,
            steps=max_steps,
            finish_data=self.args.max_steps <= 0,
            data=loader if rollouts is None else rollouts,
            shard_data=self._shard_data,
            data_seed=self._data_seed(),
            global_batch_size=None if rollouts is None else self.get_total_train_batch_size(self.args),
            gradient_accumulation_steps=self.args.gradient_accumulation_steps,
            lr_scheduler=schedule,
            max_grad_norm=self.args.max_grad_norm,
            tokenizer=self.processing_class,
            state=state,
            objective=trl_objective(self),
            info=None if self._built is None else self._built.describe(),
        )
        if self._uses_engine:
            model = self.fleet.backend.wrapped
            self.model_wrapped = model
        if self._built is not None and self._built.reference is not None:
            self._built.reference.activated = self.fleet.backend.reference.activated
        self._has_started = True
        self._set_step(self.fleet.progress.step)
        return model, loader

    def _set_step(self, step: int) -> None:
        progress = self.fleet.progress
        self.state.global_step = step
        self.state.max_steps = progress.last_step
        self.state.epoch = progress.full_steps / self._steps_per_epoch

    def _fire(self, event: str) -> None:
        self.control = getattr(self.callback_handler, event)(self.args, self.state, self.control)

    def _run_epoch(self, model: Any, **context: Any) -> None:
        """Run all remaining training steps, even if they span several epochs.

        The Trainer's callbacks still receive their events at the start and end of each epoch.
        """
        optimizer = self.optimizer.optimizer
        optimizer.register_step_pre_hook(lambda *_: self._fire("on_pre_optimizer_step"))
        optimizer.register_step_post_hook(lambda *_: self._fire("on_optimizer_step"))
        for step in self.fleet.steps():
            # Steps that were missed during a catch-up do not count in the logged mean loss.
            self._globalstep_last_logged += step.index - self.state.global_step
            self._set_step(step.index)
            if self._fleet_rollouts is not None:
                self._fleet_rollouts.seek(step.index)
            self._fire("on_step_begin")
            snapshot = TrainerSnapshot(self)
            with step, independent_sampling(self, step.index):
                self._micro_batch_runner.run(self, model, step)
                if self._uses_engine:  # the engine steps its own optimizer
                    self._fire("on_pre_optimizer_step")
            if self._uses_engine and step.committed:
                self._fire("on_optimizer_step")
            if self.fleet.progress.step == step.index:
                snapshot.restore()
            elif step.error is None:
                self._finish_step(model, step, context)
        self._set_step(self.fleet.progress.step)
        self.control.should_training_stop = True

    def _prepare_inputs(self, inputs: Any) -> Any:
        with self.fleet.fabric.clock.phases.phase(Phase.DATA):
            inputs = super()._prepare_inputs(inputs)  # online trainers turn prompts into completions here
        return self._micro_batch_runner.observe(inputs)

    def _compute_kl_logps(self, *args: Any, **kwargs: Any) -> Any:
        """Let TRL's `KTOTrainer`, which uses only the mean of this result, estimate its KL term over the fleet."""
        log_probs = super()._compute_kl_logps(*args, **kwargs)
        statistics = self._micro_batch_runner.statistics
        if log_probs is None or statistics is None:
            return log_probs
        return statistics.mean(log_probs)

    def _finish_step(self, model: Any, step: Step, context: dict[str, Any]) -> None:
        state = self.state
        epoch = int(state.epoch)
        self._globalstep_last_logged += not step.committed  # a skipped step has no loss to average
        self._tr_loss += step.loss if step.committed else 0.0
        self._set_step(step.index + 1)
        self._fire("on_step_end")
        is_last = state.global_step == state.max_steps
        ends_epoch = int(state.epoch) > epoch
        if is_last or ends_epoch:
            self._fire("on_epoch_end")
        with self.fleet.local_work():
            self._maybe_log_save_evaluate(
                self._tr_loss,
                step.report.grad_norm,
                model,
                context["trial"],
                epoch,
                context["ignore_keys_for_eval"],
                context["start_time"],
                learning_rate=step.learning_rate,
            )
        if not is_last and (self.control.should_training_stop or self.control.should_epoch_stop):
            self.fleet.save_checkpoint()
            raise ConfigError(
                f"a Trainer callback asked to stop at step {state.global_step}, but a cluster cannot stop alone; this "
                "step was saved. Use EarlyStoppingCallback, or lower max_steps on all clusters"
            )
        if ends_epoch and not is_last:
            self._fire("on_epoch_begin")

    def prediction_step(self, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        """Evaluate one batch, and count its tokens for the run log."""
        labels = self._get_num_items_in_batch([inputs], self.args.device)
        self._repeat_prediction = partial(super().prediction_step, model, copy.copy(inputs), *args, **kwargs)
        outputs = super().prediction_step(model, inputs, *args, **kwargs)
        self._eval_tokens += int(
            labels or self._micro_batch_runner.prepared_tokens or count_tokens(inputs) or 1
        )
        return outputs

    def _evaluate(self, *args: Any, **kwargs: Any) -> dict[str, float]:
        self._eval_tokens = 0
        snapshot = TrainerSnapshot(self)
        loop = self.fleet._loop
        try:
            with global_weights(loop.executor.sync):
                metrics: dict[str, float] = super()._evaluate(*args, **kwargs)
                tokens = sum(self.fleet.fabric.cluster_gather(self._eval_tokens))
                if (result := result_of(self, metrics, tokens)) is not None:
                    loop.validation.report(result)
        except ModelUnavailableError as error:  # training can continue without a lost cluster
            snapshot.restore()
            self.control.should_evaluate = False
            self.fleet.log_event("not_evaluated", f"step {self.state.global_step} is not evaluated: {error}")
            return {}
        if "eval_loss" in metrics:
            self.fleet.log_evaluation(metrics["eval_loss"], tokens)
        return metrics

    def _determine_best_metric(self, metrics: dict[str, float], trial: Any) -> bool:
        return bool(metrics and super()._determine_best_metric(metrics, trial))


def _arguments_by_name(constructor: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
    """Name the arguments of a Trainer's constructor. If it only forwards `*args`, the first one is the model."""
    parameters = inspect.signature(constructor).parameters.values()
    names = [parameter.name for parameter in parameters if parameter.kind is parameter.POSITIONAL_OR_KEYWORD]
    return {**dict(zip(names or ["model"], args, strict=False)), **kwargs}
