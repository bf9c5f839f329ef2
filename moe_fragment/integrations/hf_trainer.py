"""Runs the `transformers` Trainer, or a subclass such as TRL's `SFTTrainer`, across clusters.

A cluster must retry a step after a link fails, and skip ahead when it rejoins the fleet. The Trainer's epoch loop can
do neither, so `FleetManager.steps` replaces that loop. The Trainer's data loader, `training_step`, loss, optimizer,
scheduler, callbacks, logging and evaluation remain in use.
"""

from __future__ import annotations

import math
from collections.abc import Sized
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch.utils.data import DistributedSampler
from transformers import TrainingArguments, set_seed

from moe_fragment.integrations import checks
from moe_fragment.integrations.batch_statistics import FleetStatistics, count_tokens, gather_uneven
from moe_fragment.integrations.patching import replaced
from moe_fragment.integrations.rollouts import Rollouts, independent_sampling, works_in_rounds
from moe_fragment.integrations.trainer_state import TrainerHistory, TrainerSnapshot
from moe_fragment.runtime.manager import FleetManager
from moe_fragment.runtime.step import Step
from moe_fragment.schema import ConfigError

if TYPE_CHECKING:
    from transformers import Trainer
else:
    Trainer = object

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
    _prepared_tokens = 0
    _fleet_rollouts: Rollouts | None = None
    _fleet_statistics: FleetStatistics | None = None

    def __init__(self, *args: Any, fleet: FleetManager, shard_data: bool = True, **kwargs: Any) -> None:
        self.fleet = fleet
        self._shard_data = shard_data
        given = (*args, *kwargs.values())
        arguments = next((value for value in given if isinstance(value, TrainingArguments)), None)
        checks.check_class(type(self), FleetTrainerMixin)
        checks.check_arguments(arguments)
        set_seed(getattr(arguments, "seed", 0))  # TRL initializes adapters before the Trainer seeds
        super().__init__(*args, **kwargs)
        if not hasattr(self.model, "fragmented"):
            if self.optimizer is not None:
                raise ConfigError(
                    "the optimizer was created too early; call fleet.fragment(model) before creating it"
                )
            fleet.fragment(self.model)
        self._has_all_experts = self.model.fragmented.placement.is_fully_replicated
        self._can_evaluate = self._has_all_experts and not fleet.config.mode.uses_remote_experts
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
        if (args.eval_strategy != "no" or args.eval_on_start) and not self._can_evaluate:
            raise ConfigError(
                f"the Trainer's evaluation needs the whole model on every cluster; set {_WHOLE_MODEL} in the "
                "fleet's configuration, or pass eval_strategy='no'"
            )
        checks.check_training(self, shard_data=self._shard_data)
        try:
            return super().train(**kwargs)
        finally:
            if self._fleet_rollouts is not None:
                self._fleet_rollouts.close()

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
        model, loader = super()._prepare_for_training(max_steps, loader, checkpoint)
        rollouts = self._fleet_rollouts
        state: dict[str, Any] = {"trainer": TrainerHistory(self.state)}
        if rollouts is not None:
            state["rollouts"] = rollouts
        if getattr(self.args, "sync_ref_model", False):
            state["reference"] = vars(self)["ref_model"]
        self.fleet.prepare(
            model,
            self.optimizer.optimizer,  # without accelerate's wrapper
            steps=max_steps,
            data=loader if rollouts is None else rollouts,
            shard_data=self._shard_data,
            data_seed=self._data_seed(),
            global_batch_size=None if rollouts is None else self.get_total_train_batch_size(self.args),
            gradient_accumulation_steps=self.args.gradient_accumulation_steps,
            lr_scheduler=self.lr_scheduler,
            max_grad_norm=self.args.max_grad_norm,
            tokenizer=self.processing_class,
            state=state,
        )
        self._set_step(self.fleet.progress.step)
        return model, loader

    def _set_step(self, step: int) -> None:
        self.state.global_step = step
        self.state.epoch = step / self._steps_per_epoch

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
                self._run_micro_batches(model, step)
            if self.fleet.progress.step == step.index:
                snapshot.restore()
            elif step.error is None:
                self._finish_step(model, step, context)
        self._set_step(self.fleet.progress.step)
        self.control.should_training_stop = True

    def _run_micro_batches(self, model: Any, step: Step) -> None:
        fleet = self.fleet
        share = fleet.batch_shares()[fleet.rank.cluster_index]
        ranges = fleet.rank.micro_batch_ranges(share, self.args.gradient_accumulation_steps)
        is_even = share % (len(ranges) * fleet.world.size) == 0
        gather = self.accelerator.gather if is_even else partial(gather_uneven, fleet.fabric)
        for index, inputs in enumerate(step.batches()):
            if index:
                self._fire("on_substep_end")
            first, end = ranges[index]
            statistics = FleetStatistics(fleet.fabric, end - first) if fleet.config.sync.is_gradient else None
            self.accelerator.sync_gradients = index + 1 == len(ranges)
            with (
                replaced(self, "_fleet_statistics", statistics),
                replaced(self.accelerator, "gather", gather),
            ):
                self._run_micro_batch(model, step, inputs, end - first)
            self.current_flos += float(self.floating_point_ops(inputs))
            self._track_num_input_tokens(inputs)

    def _run_micro_batch(self, model: Any, step: Step, inputs: Any, samples: int) -> None:
        """Run `training_step`, and pass the micro-batch's mean loss to `Step.backward`.

        As in the Trainer, the step's loss is a mean over the labels if they can be counted, and else over the samples.
        """
        labels = self._get_num_items_in_batch([inputs], self.args.device)
        is_per_token = labels is not None and getattr(self, "loss_is_scaled_for_ga", None) is not False
        accumulation = 1 if is_per_token else self.args.gradient_accumulation_steps
        self.current_gradient_accumulation_steps = accumulation
        self._prepared_tokens = 0

        def backward(loss: torch.Tensor) -> None:
            if is_per_token:
                step.backward(loss, labels)
            else:
                tokens = self._prepared_tokens or count_tokens(inputs)
                step.backward(loss * accumulation, tokens, samples=samples)

        with replaced(self.accelerator, "backward", backward):
            self.training_step(model, inputs, None if labels is None else labels.clamp(min=1))

    def _prepare_inputs(self, inputs: Any) -> Any:
        inputs = super()._prepare_inputs(inputs)  # online trainers turn prompts into completions here
        self._prepared_tokens = count_tokens(inputs)
        return inputs if self._fleet_statistics is None else self._fleet_statistics.extend(inputs)

    def _compute_kl_logps(self, *args: Any, **kwargs: Any) -> Any:
        """Let TRL's `KTOTrainer`, which uses only the mean of this result, estimate its KL term over the fleet."""
        log_probs = super()._compute_kl_logps(*args, **kwargs)  # type: ignore[misc]
        if log_probs is None or self._fleet_statistics is None:
            return log_probs
        return self._fleet_statistics.mean(log_probs)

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
                "step was saved. Remove the callback, or lower max_steps on all clusters"
            )
        if ends_epoch and not is_last:
            self._fire("on_epoch_begin")

    def prediction_step(self, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        """Evaluate one batch, and count its tokens for the run log."""
        labels = self._get_num_items_in_batch([inputs], self.args.device)
        outputs = super().prediction_step(model, inputs, *args, **kwargs)
        self._eval_tokens += int(labels or self._prepared_tokens or count_tokens(inputs) or 1)
        return outputs

    def _evaluate(self, *args: Any, **kwargs: Any) -> dict[str, float]:
        self._eval_tokens = 0
        metrics: dict[str, float] = super()._evaluate(*args, **kwargs)
        if "eval_loss" in metrics:
            self.fleet.log_evaluation(
                metrics["eval_loss"], sum(self.fleet.fabric.cluster_gather(self._eval_tokens))
            )
        return metrics
