"""The one-process simulation that compares ways of training experts from scratch."""

import pytest
import torch

from benchmarks.replicas import simulation
from benchmarks.replicas.pretrain import METHODS, new_model

pytestmark = pytest.mark.slow
VOCABULARY = 32


def trained(method, steps=simulation.INTERVAL):
    fleet = method(new_model(VOCABULARY, seed=0), clusters=2)
    for step, batches in enumerate(torch.randint(VOCABULARY, (steps, 2, 2, 17)), start=1):
        fleet.step(step, batches, learning_rate=1e-3)
    return fleet


@pytest.mark.parametrize("name", [name for name in METHODS if name != "masking"])
def test_clusters_start_with_the_transformers_model(name):
    model, tokens = new_model(VOCABULARY, seed=0), torch.arange(VOCABULARY).view(2, -1)
    for copy in METHODS[name](model, clusters=2).models:
        torch.testing.assert_close(copy(tokens).logits, model(tokens).logits)


def test_only_owners_have_optimizer_state():
    fleet = trained(simulation.FrozenReplicas, steps=simulation.INTERVAL + 2)
    for cluster, (weights, optimizer) in enumerate(zip(fleet.weights, fleet.optimizers, strict=True)):
        for stack in fleet.stacks:
            has_state = optimizer.state[weights[stack]]["exp_avg"].flatten(1).any(1)
            assert torch.equal(has_state, fleet.owners_E == cluster)
