"""Routers that multiply their input by noise in place train alike with and without ZeRO-3."""

from dataclasses import replace

import pytest
import torch

from tests.fleet.training import Scenario, start

pytestmark = pytest.mark.slow
NOISE = {"mixtral": {"router_jitter_noise": 0.2}, "phimoe": {"input_jitter_noise": 0.2}}


def gradient_norms(rank, scenario):
    stepper = start(rank, scenario)
    torch.manual_seed(rank.place.rank)
    norms = []
    for step in range(2):
        batches = scenario.batches(step, scenario.reader(rank.place))
        norms.append(stepper.step(rank.next_step(), batches, learning_rate=1e-3).grad_norm)
    stepper.engine.destroy()
    return norms


@pytest.mark.parametrize("checkpointing", [False, True], ids=["stored", "recomputed"])
@pytest.mark.parametrize("model", NOISE)
def test_zero3_applies_the_same_noise(fleets, model, checkpointing):
    scenario = Scenario(sizes=(2, 1), model=model, options=NOISE[model], checkpointing=checkpointing)
    (expected, _), _ = fleets(2, 1).run(gradient_norms, scenario)
    (actual, _), _ = fleets(2, 1).run(gradient_norms, replace(scenario, zero="zero3-fp32"))
    assert actual == pytest.approx(expected, rel=1e-5)
