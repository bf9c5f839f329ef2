"""The simulation that screens sync methods trains the same model as a real fleet."""

import pytest
import torch
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from benchmarks.sites.simulation import Backward, Method, Simulation
from benchmarks.train.finetune import adapters_of, reference_model
from moe_fragment.data.mixture import ClusterData
from tests.fleet.finetuning import finetune_recipe, save_base
from tests.fleet.harness import NAMES
from tests.fleet.sync.test_slow_link import factor_groups
from tests.train.runs import EVERYWHERE, load, losses_of, state_of, train

pytestmark = pytest.mark.slow

STEPS = 8
CASES = {
    "exact": ({}, Method()),
    "int4 gradients": ({"codec": "int4", "error_feedback": 1.0}, Method(codec="int4")),
    "int4 every 2 steps": (
        {"strategy": "local_sgd", "every": 2, "codec": "int4", "error_feedback": 1.0},
        Method(every=2, codec="int4"),
    ),
    "requantized gradients": (
        {"codec": "int4", "error_feedback": 1.0, "requantize": True},
        Method(codec="int4", requantizes=True),
    ),
    "overlapped": (
        {"strategy": "overlapped_local_sgd", "codec": "int4", "error_feedback": 1.0},
        Method(every=1, overlap=1, codec="int4", requantizes=True),
    ),
    "overlapped every 3 steps": (
        {"strategy": "overlapped_local_sgd", "every": 3},
        Method(every=3, overlap=3),
    ),
    "signs every 3 steps": (
        {"strategy": "local_sgd", "every": 3, "codec": "sign", "error_feedback": 1.0},
        Method(every=3, codec="sign"),
    ),
}


class RecipeTask:
    """A recipe's model in peft, with its batches. The vector has the order in which the fleet encodes it."""

    def __init__(self, recipe):
        fleet = recipe.fleet()
        self.data = [ClusterData(recipe.data, fleet.names, site) for site in range(len(fleet.names))]
        self.batches = recipe.batches(fleet)
        self.model = reference_model(recipe)
        self.factors = [factor for factor in self.model.parameters() if factor.requires_grad]
        weights = parameters_to_vector(self.factors).detach()
        vector_to_parameters(torch.arange(len(weights), dtype=torch.float32), self.factors)
        self.is_merged = recipe.sync.traits.overlaps_interval
        groups = factor_groups(self.model, adapters_of(recipe), is_merged=self.is_merged).values()
        self.group_sizes = [sum(view.numel() for view in group) for group in groups]
        self.order = torch.cat([view.flatten() for group in groups for view in group]).long()
        self.initial_weights = weights[self.order]

    def backward(self, weights, step, site):
        vector_to_parameters(weights[self.order.argsort()], self.factors)
        tokens = self.data[site].sequences(step * self.batches[site], self.batches[site])
        count = tokens[:, 1:].numel()
        loss = count * self.model(input_ids=tokens, labels=tokens).loss
        gradient = torch.cat([part.flatten() for part in torch.autograd.grad(loss, self.factors)])
        return Backward(loss.item(), count, gradient[self.order])


def final_weights(home, fields, *, is_merged):
    state = state_of(home, fields, STEPS)
    keys = sorted(key for key in state if key.startswith("ada weight "))
    if not is_merged:
        keys.sort(key=lambda key: "#" in key)
    return torch.cat([state[key] for key in keys])


@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize("sizes", [(2, 1), (1, 1, 1, 1)], ids=["2 sites", "4 sites"])
def test_simulation_matches_a_fleet(fleets, tmp_path, sizes, case):
    sync, method = CASES[case]
    shares = dict(zip(NAMES, (3, 2, 1, 2)[: len(sizes)], strict=False))
    fields = finetune_recipe(
        tmp_path,
        save_base(tmp_path / "base"),
        sizes=sizes,
        steps=STEPS,
        global_batch_size=sum(shares.values()),
        shares=shares,
        min_learning_rate=5e-3,
        sections={**EVERYWHERE, "sync": sync},
    )
    fleets(*sizes).run(train, fields)
    recipe = load(fields)
    task = RecipeTask(recipe)
    simulation = Simulation(task, method, recipe.train, len(sizes))
    expected = {
        (name, step): loss
        for step, losses in enumerate(simulation.train(), start=1)
        for name, loss in zip(shares, losses, strict=True)
    }
    actual = losses_of(tmp_path, fields)
    update = simulation.weights - task.initial_weights
    errors = (final_weights(tmp_path, fields, is_merged=task.is_merged) - simulation.weights).abs()
    assert actual == pytest.approx(expected, abs=1e-5)
    quantizes_gradients = method.codec is not None and method.every is None
    if quantizes_gradients or method.requantizes:
        # A value on the boundary between two codes may round either way, depending on the CPU. Error feedback does
        # not undo that: a requantized mean has none, and Adam's step is not linear in the gradient.
        fraction_of_a_step = 1.0 if quantizes_gradients else 0.25
        assert errors.max() < fraction_of_a_step * recipe.train.learning_rate
        errors = errors.sort().values[: -len(errors) // 1000]
    assert errors.norm() / update.norm() < 1e-4
