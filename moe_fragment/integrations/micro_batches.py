"""Runs a Trainer's `training_step` inside a step of the fleet, and gives each micro-batch's loss its weight."""

from __future__ import annotations

from functools import partial
from typing import Any

import torch

from moe_fragment.integrations.batch_statistics import FleetStatistics, count_tokens, gather_uneven
from moe_fragment.integrations.patching import replaced
from moe_fragment.runtime.step import Step


class MicroBatchRunner:
    """Runs the micro-batches of one trainer, which must pass the result of its `_prepare_inputs` through `observe`.

    Attributes:
        prepared_tokens: the number of target tokens in the last prepared batch.
        statistics: averages over the fleet, while a micro-batch runs whose gradients the clusters all-reduce.
    """

    def __init__(self) -> None:
        self.prepared_tokens = 0
        self.statistics: FleetStatistics | None = None

    def observe(self, inputs: Any) -> Any:
        """Count the tokens of a prepared batch, and return the batch with the fleet's statistics."""
        self.prepared_tokens = count_tokens(inputs)
        return inputs if self.statistics is None else self.statistics.extend(inputs)

    def run(self, trainer: Any, model: Any, step: Step) -> None:
        """Run the forward and backward passes of all micro-batches of `step`."""
        fleet = trainer.fleet
        share = fleet.batch_shares()[fleet.rank.cluster_index]
        ranges = fleet.rank.micro_batch_ranges(share, trainer.args.gradient_accumulation_steps)
        is_even = share % (len(ranges) * fleet.world.size) == 0
        gather = trainer.accelerator.gather if is_even else partial(gather_uneven, fleet.fabric)
        for index, inputs in enumerate(step.batches()):
            if index:
                trainer.control = trainer.callback_handler.on_substep_end(
                    trainer.args, trainer.state, trainer.control
                )
            first, end = ranges[index]
            statistics = FleetStatistics(fleet.fabric, end - first) if fleet.config.sync.is_gradient else None
            trainer.accelerator.sync_gradients = index + 1 == len(ranges)
            with (
                replaced(self, "statistics", statistics),
                replaced(trainer.accelerator, "gather", gather),
            ):
                self._run_one(trainer, model, step, inputs, end - first)
            trainer.current_flos += float(trainer.floating_point_ops(inputs))
            trainer._track_num_input_tokens(inputs)

    def _run_one(self, trainer: Any, model: Any, step: Step, inputs: Any, samples: int) -> None:
        """Run `training_step`, and pass the micro-batch's mean loss to `Step.backward`.

        As in the Trainer, the step's loss is a mean over the labels if they can be counted, and else over the samples.
        """
        labels = trainer._get_num_items_in_batch([inputs], trainer.args.device)
        is_per_token = labels is not None and getattr(trainer, "loss_is_scaled_for_ga", None) is not False
        accumulation = 1 if is_per_token else trainer.args.gradient_accumulation_steps
        trainer.current_gradient_accumulation_steps = accumulation
        self.prepared_tokens = 0

        def backward(loss: torch.Tensor) -> None:
            if is_per_token:
                step.backward(loss, labels)
            else:
                tokens = self.prepared_tokens or count_tokens(inputs)
                step.backward(loss * accumulation, tokens, samples=samples)

        with replaced(trainer.accelerator, "backward", backward):
            trainer.training_step(model, inputs, None if labels is None else labels.clamp(min=1))
