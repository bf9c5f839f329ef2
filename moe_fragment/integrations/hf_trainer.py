"""Runs the `transformers` Trainer, or a subclass such as TRL's `SFTTrainer`, across clusters.

A cluster must retry a step after a link fails, and skip ahead when it rejoins the fleet. The Trainer's epoch loop can
do neither, so `FleetManager.steps` replaces that loop. The Trainer's data loader, `training_step`, loss, optimizer,
scheduler, callbacks, logging and evaluation remain in use.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from transformers import EarlyStoppingCallback, set_seed

from moe_fragment.runtime.manager import FleetManager
from moe_fragment.runtime.step import Step
from moe_fragment.schema import ConfigError

if TYPE_CHECKING:
    from transformers import Trainer
else:
    Trainer = object

_UNSUPPORTED = {
    "deepspeed": "use FleetManager with your own DeepSpeed engine, or a recipe",
    "fsdp": "for sharded training, use FleetManager with your own DeepSpeed engine, or a recipe",
    "parallelism_config": "the Trainer can only use DDP inside a cluster",
    "fp16": "clusters do not share a loss scale, so use bf16",
    "torch_compile": "turn it off",
    "auto_find_batch_size": "set per_device_train_batch_size, which must be equal on all clusters",
    "load_best_model_at_end": "clusters could choose different checkpoints, so load the best one after training",
    "push_to_hub": "every cluster would push, so upload the model after training",
    "ignore_data_skip": "the fleet always resumes from its saved data position",
    "restore_callback_states_from_checkpoint": "fleet checkpoints do not include callback states",
}
"""Training arguments that must be off, each with the reason or the alternative."""
_WHOLE_MODEL = "placement.policy: replicated and experts.exchange: local"


class FleetTrainerMixin(Trainer):
    """Makes a Trainer class train across clusters. List it before the Trainer class.

    Example:
        ```python
        class FleetSFTTrainer(FleetTrainerMixin, SFTTrainer):
            pass

        fleet = FleetManager.from_env()  # before creating the training arguments
        FleetSFTTrainer(fleet=fleet, model=name, args=SFTConfig("output"), train_dataset=dataset).train()
        ```

    `train` always resumes from the fleet's latest checkpoint. Each cluster writes to `output_dir/CLUSTER`. If the
    experts are divided among the clusters, none has the whole model, so the Trainer cannot evaluate or save it; use
    `moe-fragment export`.

    Args:
        fleet: a `FleetManager` whose `prepare` method has not been called.
        shard_data: whether all clusters have the same dataset and divide it. Pass False for site-local data.

    Raises:
        ConfigError: a training argument or callback does not work across clusters.
    """

    control: Any
    _tr_loss: Any
    _globalstep_last_logged: int
    current_flos: float
    _eval_tokens = 0

    def __init__(self, *args: Any, fleet: FleetManager, shard_data: bool = True, **kwargs: Any) -> None:
        self.fleet, self._shard_data = fleet, shard_data
        arguments = args[1] if len(args) > 1 else kwargs.get("args")
        for name, advice in _UNSUPPORTED.items():
            if getattr(arguments, name, None):
                raise ConfigError(f"TrainingArguments.{name} is not supported across clusters; {advice}")
        set_seed(getattr(arguments, "seed", 0))  # TRL initializes adapters before the Trainer seeds
        super().__init__(*args, **kwargs)
        if not hasattr(self.model, "fragmented"):
            if self.optimizer is not None:
                raise ConfigError(
                    "the optimizer was created too early; call fleet.fragment(model) before creating it"
                )
            fleet.fragment(self.model)
        self._has_all_experts = self.model.fragmented.placement.is_fully_replicated
        self._can_evaluate = self._has_all_experts and not fleet.config.experts.uses_remote_experts
        self.args.output_dir = str(Path(self.args.output_dir, fleet.rank.cluster))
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
        if self.model_init is not None:
            raise ConfigError("model_init is not supported across clusters; pass the model itself")
        if any(isinstance(callback, EarlyStoppingCallback) for callback in self.callback_handler.callbacks):
            raise ConfigError("EarlyStoppingCallback could stop clusters at different steps; remove it")
        if args.save_strategy == "best" or args.lr_scheduler_type == "greedy":
            raise ConfigError(
                "save_strategy='best' and lr_scheduler_type='greedy' are not supported, because metrics differ "
                "between clusters; choose values that do not depend on a metric"
            )
        if (args.eval_strategy != "no" or args.eval_on_start) and not self._can_evaluate:
            raise ConfigError(
                f"the Trainer's evaluation needs the whole model on every cluster; set {_WHOLE_MODEL} in the "
                "fleet's configuration, or pass eval_strategy='no'"
            )
        if args.world_size != self.fleet.world.size:
            raise ConfigError(
                f"the Trainer sees {args.world_size} processes, but the cluster has {self.fleet.world.size}; call "
                "FleetManager.from_env() before creating TrainingArguments, and set use_cpu=True on a CPU cluster"
            )
        if not self._shard_data and args.max_steps <= 0:
            raise ConfigError(
                "with shard_data=False, epochs can differ in length between clusters, but all clusters must take the "
                "same number of steps; set max_steps in TrainingArguments"
            )
        return super().train(**kwargs)

    def evaluation_loop(self, *args: Any, **kwargs: Any) -> Any:
        """Evaluate this cluster's copy of the model, without communicating with the other clusters."""
        if not self._can_evaluate:
            raise ConfigError(
                f"the Trainer's evaluation needs the whole model on every cluster; set {_WHOLE_MODEL} in the "
                "fleet's configuration, or run `moe-fragment export` and evaluate the exported model instead"
            )
        self.model.fragmented.route_locally(True)
        with self.model.fragmented.micro_batch(0, counted=False):
            return super().evaluation_loop(*args, **kwargs)

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        """Save this cluster's copy of the model.

        Raises `ConfigError` if this cluster holds only some of the experts. Use `moe-fragment export` in that case.
        """
        if not self._has_all_experts:
            raise ConfigError(
                f"cluster {self.fleet.rank.cluster} holds only some experts and cannot save the model; run "
                f"`moe-fragment export` on {self.fleet.config.run_directory}"
            )
        super().save_model(*args, **kwargs)

    def _save_checkpoint(self, model: Any, trial: Any) -> None:
        self.fleet.request_checkpoint()
        if self._has_all_experts:
            super()._save_checkpoint(model, trial)

    def get_train_dataloader(self) -> Any:
        """Return the training data loader without letting Accelerate shard it.

        `FleetManager` divides the data among the ranks instead.
        """
        with _replaced(self.accelerator, "prepare", lambda loader: loader):
            return super().get_train_dataloader()

    def get_total_train_batch_size(self, args: Any) -> int:
        """Return the number of samples per step over all clusters."""
        return int(args.train_batch_size * args.gradient_accumulation_steps * self.fleet.topology.world_size)

    def set_initial_training_values(self, args: Any, dataloader: Any) -> tuple[Any, ...]:
        """Compute the numbers of training steps and epochs from the total batch size of all clusters.

        The computation assumes a full batch in every step, even at the end of an epoch.
        """
        _, _, examples, _, batch_size, _, _ = super().set_initial_training_values(args, dataloader)
        fraction = 1 if self._shard_data else self.fleet.world.size / self.fleet.topology.world_size
        self._steps_per_epoch = per_epoch = examples / (batch_size * fraction)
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

    def _prepare_for_training(self, max_steps: int, loader: Any, checkpoint: None) -> tuple[Any, Any]:
        model, loader = super()._prepare_for_training(max_steps, loader, checkpoint)
        self.fleet.prepare(
            model,
            self.optimizer.optimizer,  # without accelerate's wrapper
            steps=max_steps,
            data=loader,
            shard_data=self._shard_data,
            data_seed=self.args.seed if self.args.data_seed is None else self.args.data_seed,
            gradient_accumulation_steps=self.args.gradient_accumulation_steps,
            lr_scheduler=self.lr_scheduler,
            max_grad_norm=self.args.max_grad_norm,
            tokenizer=self.processing_class,
            state={"trainer": _TrainerHistory(self.state)},
        )
        self._set_step(self.fleet.progress.step)
        return model, loader

    def _set_step(self, step: int) -> None:
        self.state.global_step, self.state.epoch = step, step / self._steps_per_epoch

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
            self._fire("on_step_begin")
            with step:
                for index, inputs in enumerate(step.batches()):
                    if index:
                        self._fire("on_substep_end")
                    self._run_micro_batch(model, step, inputs)
            if step.error is None and self.fleet.progress.step > step.index:
                self._finish_step(model, step, context)
        self._set_step(self.fleet.progress.step)
        self.control.should_training_stop = True

    def _run_micro_batch(self, model: Any, step: Step, inputs: Any) -> None:
        tokens = self._get_num_items_in_batch([inputs], self.args.device)
        self.current_gradient_accumulation_steps = 1  # `Step.backward` expects the micro-batch's mean loss
        with _replaced(
            self.accelerator, "backward", lambda loss: step.backward(loss, 1 if tokens is None else tokens)
        ):
            self.training_step(model, inputs, None if tokens is None else tokens.clamp(min=1))
        self.current_flos += float(self.floating_point_ops(inputs))
        self._track_num_input_tokens(inputs)

    def _finish_step(self, model: Any, step: Step, context: dict[str, Any]) -> None:
        state, epoch = self.state, int(self.state.epoch)
        # Steps that were skipped, or missed during a catch-up, do not count in the logged mean loss.
        self._globalstep_last_logged += step.index - state.global_step + (not step.committed)
        self._tr_loss += step.loss if step.committed else 0.0
        self._set_step(step.index + 1)
        self._fire("on_step_end")
        is_last, ends_epoch = state.global_step == state.max_steps, int(state.epoch) > epoch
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
                "step was saved. Remove the callback, or lower max_steps on all clusters"
            )
        if ends_epoch and not is_last:
            self._fire("on_epoch_begin")

    def prediction_step(self, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        """Evaluate one batch, and count its tokens for the run log."""
        self._eval_tokens += int(self._get_num_items_in_batch([inputs], self.args.device) or 1)
        return super().prediction_step(model, inputs, *args, **kwargs)

    def _evaluate(self, *args: Any, **kwargs: Any) -> dict[str, float]:
        self._eval_tokens = 0
        metrics: dict[str, float] = super()._evaluate(*args, **kwargs)
        if "eval_loss" in metrics:
            self.fleet.log_evaluation(
                metrics["eval_loss"], sum(self.fleet.fabric.cluster_gather(self._eval_tokens))
            )
        return metrics


class _TrainerHistory:
    """Checkpoints the `TrainerState` fields that cannot be recomputed from the step and the training arguments."""

    _FIELDS = ("log_history", "total_flos", "num_input_tokens_seen", "best_metric", "best_global_step")

    def __init__(self, state: Any) -> None:
        self._state = state

    def state_dict(self) -> dict[str, Any]:
        return {name: getattr(self._state, name) for name in self._FIELDS}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        vars(self._state).update(state)


@contextmanager
def _replaced(accelerator: Any, method: str, replacement: Any) -> Iterator[None]:
    """Temporarily replace a method of the Trainer's `Accelerator`, where the Trainer offers no hook."""
    setattr(accelerator, method, replacement)
    try:
        yield
    finally:
        delattr(accelerator, method)
