"""The recipe trainer: builds the data and the model of a recipe, and trains them through the public `FleetManager`."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from functools import partial
from typing import Any

from moe_fragment import (
    Callback,
    ConfigError,
    FleetError,
    FleetManager,
    OptimizerConfig,
    Recipe,
    Step,
    TrainingStopped,
    World,
)
from moe_fragment.launch.startup_phases import announce_phase
from moe_fragment.optim.lr_schedule import learning_rate
from moe_fragment.train.batches import RecipeBatches
from moe_fragment.train.branching import BranchCheck, download_checkpoint, download_settings, link_checkpoints
from moe_fragment.train.corpus_batches import CorpusBatches
from moe_fragment.train.data_agreement import (
    agree_on_data,
    data_notes,
    open_data,
    recipe_tokenizer,
    record_data,
)
from moe_fragment.train.evaluation import HeldOutEvaluator
from moe_fragment.train.fingerprint import joining_facts
from moe_fragment.train.losses import recipe_objective
from moe_fragment.train.memory_recovery import MemoryRecovery, running_model
from moe_fragment.train.model_builder import answer_end_id, check_model
from moe_fragment.train.preflight.profiling import profile
from moe_fragment.train.replay import replay
from moe_fragment.train.resume_checks import ScheduleCheck
from moe_fragment.train.sampling import SampleGenerator
from moe_fragment.train.streams import StreamState


class RecipeTrainer:
    """Trains a recipe on one rank. The constructor joins the fleet; call `prepare` and `train` next."""

    def __init__(self, recipe: Recipe, world: World) -> None:
        self.recipe = recipe
        self._objective = recipe_objective(recipe)
        link_checkpoints(recipe, world)
        download_settings(recipe, world)
        check_model(recipe, recipe.fleet())
        tokenizer = recipe_tokenizer(recipe)
        self.fleet = FleetManager(recipe, world, facts=joining_facts(recipe, tokenizer))
        announce_phase("loading the data")
        try:
            with self.fleet.local_work(
                loading=True
            ):  # Peers wait while this cluster downloads and tokenizes.
                download_checkpoint(recipe, world)
                self.data = open_data(recipe, world.cluster, tokenizer=tokenizer)
        except BaseException:
            self.fleet.close()
            raise
        announce_phase("building the model")
        self.recovery = MemoryRecovery(recipe, self.fleet)

    def prepare(self) -> None:
        """Build the model and initialize the training state.

        The state is new, loaded from a checkpoint, or recovered by rejoining a fleet that is already training.
        """
        fleet = self.fleet
        recipe = self.recipe if self.recipe.train.is_diagnostic else self.recovery.agree()
        recipe = recipe.with_failover(fleet.config.placement.failed_over)
        recipe, self.data = agree_on_data(recipe, self.data, fleet.fabric)
        self.recipe = recipe
        if fleet.rank.is_first:  # Only this rank writes the log, and checking plain text reads its files.
            for kind, message in data_notes(recipe, self.data):
                fleet.log_event(kind, message)
        model = fleet.build(
            recipe.model,
            tokenizer=self.data.tokenizer,
            stop_token_id=answer_end_id(self.data) if recipe.model.pretrained else None,
            trust_remote_code=recipe.data.trust_remote_code,
            lazy=True,
            reference=self._objective.reference,
        )
        self._samples = SampleGenerator(recipe, self.data)
        batches: Any
        callbacks: list[Callback] = [BranchCheck(recipe), ScheduleCheck(recipe)]
        if recipe.data.has_corpora:
            batches = CorpusBatches(recipe, self.data, fleet)
            callbacks.append(batches)
        else:
            batches = RecipeBatches(recipe, self.data, fleet)
            callbacks.append(StreamState(recipe, self.data))
        fleet.prepare(
            model,
            OptimizerConfig.of(recipe.train),
            steps=recipe.train.steps,
            finish_data=bool(recipe.train.epochs),
            data=batches,
            global_batch_size=recipe.train.global_batch_size,
            gradient_accumulation_steps=recipe.train.gradient_accumulation_steps,
            sequence_length=recipe.data.sequence_length,
            lr_scheduler=partial(learning_rate, recipe.train),
            max_grad_norm=recipe.train.max_grad_norm,
            objective=recipe.objective.name,
            callbacks=[*callbacks, HeldOutEvaluator(recipe, self.data), self._samples],
        )
        if fleet.rank.is_first:
            record_data(recipe, self.data)

    def train(self) -> None:
        """Run the remaining training steps.

        Under the `profile` and `diagnose --replay` commands, run only the steps to be measured or replayed.
        """
        if self.recipe.train.profile_only:
            profile(self.recipe, self.fleet, self.step)
        elif self.recipe.train.replay is not None:
            replay(self.fleet, self.step)
        else:
            self.recovery.begin_training()
            self._run(self.fleet.steps())
            self._samples.finish()

    def step(self) -> float:
        """Run one optimizer step and return its compute time in seconds."""
        return self._run(self.fleet.single_step())

    def _run(self, steps: Iterable[Step]) -> float:
        objective = self._objective
        compute_s = 0.0
        for step in steps:
            with step, running_model():
                step.forward_backward(objective.loss_fn, per=objective.per, reference=objective.reference)
            compute_s = step.metrics.get("compute_s", 0.0)
        return compute_s


def train_recipe(recipe: Recipe, world: World) -> None:
    """Train a recipe on this rank until the run is complete or stopped."""
    trainer = RecipeTrainer(recipe, world)
    with trainer.fleet, contextlib.suppress(TrainingStopped), trainer.recovery.watching():
        trainer.prepare()
        try:
            trainer.train()
        except FleetError:  # it decides the exit code itself
            raise
        except ConfigError as error:  # the input was accepted, so a restart may help, e.g. after a full disk
            raise FleetError(str(error)) from None
        world.watchdog.peers = []  # from here on, a rank that exits has not failed
