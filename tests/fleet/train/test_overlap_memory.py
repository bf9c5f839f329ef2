"""The planner counts the activations that an overlapped forward pass adds to those of the backward pass."""

import itertools

import pytest

from moe_fragment.train.preflight.planner_inputs import fleet_from_recipe, job_from_recipe
from moe_fragment.train.preflight.review import predict_recipe
from tests.train.runs import load, recipe_for, run_on

pytestmark = pytest.mark.slow

LAYERS = 24


def most_live_layers(rank, recipe):
    """Return the largest number of calls of a layer that have run forward, but not yet backward."""
    changes = []

    def record(_layer, inputs, _output):
        if inputs[0].requires_grad:
            changes.append(1)
            inputs[0].register_hook(lambda _: changes.append(-1))

    with run_on(rank, recipe) as run:
        for layer in run.fleet.backend.module.model.layers:
            layer.register_forward_hook(record)
        run.train()
    return max(itertools.accumulate(changes))


def predicted_bytes(fields):
    recipe = load(fields)
    job = job_from_recipe(recipe)
    return predict_recipe(recipe, job, fleet_from_recipe(recipe, job)[0]).prediction.memory[0].activations


@pytest.mark.parametrize(("shortcut", "interleave"), [(0, 1), (2, 1), (4, 1), (0, 2), (4, 2)])
def test_lead_of_the_forward_pass_is_predicted(fleets, tmp_path, shortcut, interleave):
    alone, overlapped = (
        recipe_for(
            tmp_path,
            sizes=(1, 1),
            config={"num_hidden_layers": LAYERS, "decoder_sparse_step": 6, "moe_shortcut": shortcut},
            sections={"experts": {"interleave": interleave, "overlap_forward_backward": overlaps}},
            steps=1,
            global_batch_size=8,
            shares={"ada": 1, "bob": 1},
            gradient_accumulation_steps=2,
        )
        for overlaps in (False, True)
    )
    (calls,), _ = fleets(1, 1).run(most_live_layers, overlapped)
    predicted = LAYERS * predicted_bytes(overlapped) / predicted_bytes(alone)
    # A shortcut's first layer is counted after its own backward pass, until the experts' gradient has arrived too.
    live = calls / interleave - bool(shortcut)
    assert live - 0.01 <= predicted <= live + 3.01
