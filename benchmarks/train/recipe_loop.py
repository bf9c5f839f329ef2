"""Runs this package's trainer step by step, in a worker process that stands in for a rank of `moe-fragment launch`."""

from __future__ import annotations

import math
import os
from typing import Any

from moe_fragment import Recipe, Step, init_world
from moe_fragment.observe.slowed_steps import WARM_UP_STEPS
from moe_fragment.runtime.hooks import Hooks
from moe_fragment.train.trainer import RecipeTrainer

_WARNING = "warning: "


class RecipeLoop(Hooks):
    """Trains one rank of a recipe, whose clusters are all on this machine. With GPUs, they share the same ones.

    Args:
        rank: the rank's index in the whole fleet.
        port: a free port, the same for all ranks.
    """

    def __init__(self, recipe: Recipe, rank: int, port: int) -> None:
        local_ranks = [local_rank for size in recipe.fleet().sizes for local_rank in range(size)]
        os.environ.update(
            RANK=str(rank),
            LOCAL_RANK=str(local_ranks[rank]),
            WORLD_SIZE=str(len(local_ranks)),
            LOCAL_SIZE=str(len(local_ranks)),
            MASTER_ADDR="127.0.0.1",
            MASTER_PORT=str(port),
        )
        world = init_world(recipe)
        self._trainer = RecipeTrainer(recipe, world)
        self._trainer.prepare()
        fleet = self._trainer.fleet
        fleet.callbacks = [*fleet.callbacks, self]
        self.recipe = recipe
        self.model = fleet.backend.module
        self.embedding = self.model.get_input_embeddings()
        self.device = world.device
        self.warmup_steps = WARM_UP_STEPS if recipe.model.compile else 1
        self.warnings: list[str] = []
        """What the trainer has warned about during the steps, such as a region that is not compiled."""
        self._loss = math.nan

    def step(self) -> float:
        """Run one optimizer step, and return its loss."""
        self._trainer.step()
        return self._loss

    def post_step(self, step: Step) -> None:
        if not step.committed:  # Without the optimizer, the step would seem cheaper than it is.
            raise RuntimeError(f"step {step.index + 1} was not applied: {step.report.reason}")
        self._loss = step.loss

    def on_event(self, kind: str, message: str, step: int, **fields: Any) -> None:
        if message.startswith(_WARNING):
            self.warnings.append(message.removeprefix(_WARNING))
