"""Runs a Trainer class with `FleetTrainerMixin` on a test fleet."""

import contextlib
import os
import random
from unittest import mock

import pytest
from accelerate.state import AcceleratorState
from transformers import TrainerCallback
from trl import GRPOTrainer

from moe_fragment import FleetConfig, FleetManager, FleetTrainerMixin
from tests.fleet.harness import topology_of
from tests.train.runs import shared_world

SIZES = (2, 1)
REPLICATED = {"placement": {"policy": "replicated"}, "experts": {"exchange": "local"}}
DILOCO = {**REPLICATED, "sync": {"strategy": "diloco", "every": 3}}
ARGUMENTS = {
    "learning_rate": 3e-3,
    "adam_epsilon": 1e-5,  # keeps Adam from amplifying the rounding of gradients near zero
    "logging_steps": 1,
    "use_cpu": True,
    "bf16": False,
    "disable_tqdm": True,
}
TRL_ARGUMENTS = {
    **ARGUMENTS,
    "router_aux_loss_coef": 0.0,  # it depends on how a batch is split
    "pad_to_multiple_of": None,
    "save_strategy": "no",
}


@contextlib.contextmanager
def joined(rank, home, sections):
    """Yield the `FleetManager` of one rank."""
    settings = {"name": "run", "out": str(home), "script": __file__, "topology": topology_of(SIZES).to_dict()}
    config = FleetConfig.from_dict({**settings, "train": {"checkpoint_every": 0}, **sections})
    with mock.patch.dict(os.environ), shared_world(rank) as world, FleetManager(config, world) as fleet:
        try:
            yield fleet
        finally:
            AcceleratorState._reset_state(reset_partial_state=True)


def create(trainer_class, fleet, *args, **kwargs):
    """Create a trainer on `fleet`, or the plain trainer if `fleet` is None."""
    if fleet is None:
        return trainer_class(*args, **kwargs)
    return type("FleetTrainer", (FleetTrainerMixin, trainer_class), {})(*args, fleet=fleet, **kwargs)


class FixedCompletions:
    """Replaces sampling, whose random numbers depend on the number of processes, by completions of unequal length."""

    def _generate_single_turn(self, prompt_ids, *args, **kwargs):
        sampled = super()._generate_single_turn(prompt_ids, *args, **kwargs)
        generators = [random.Random(f"{ids} {row % 2}") for row, ids in enumerate(prompt_ids)]
        completions = [rng.choices(range(70, 120), k=rng.randint(1, 6)) for rng in generators]
        return (completions, *sampled[1:]) if isinstance(sampled, tuple) else completions


class FixedGRPO(FixedCompletions, GRPOTrainer):
    pass


class Crash(TrainerCallback):
    def __init__(self, step):
        self.step = step

    def on_step_end(self, args, state, control, **kwargs):
        if state.global_step == self.step:
            raise InterruptedError


def column(history, key):
    return [entry[key] for entry in history if key in entry and "train_loss" not in entry]


def assert_same_history(actual, expected, *keys):
    for key in ("step", "loss", "grad_norm", "learning_rate", "epoch", *keys):
        values = column(actual, key)
        wanted = column(expected, key)
        assert wanted, f"{key} was not logged"
        assert values == pytest.approx(wanted, abs=1e-5, rel=1e-5), f"{key}: {values} != {wanted}"
