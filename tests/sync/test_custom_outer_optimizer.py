"""A script's outer optimizer: the check before training, and its state in outer steps, checkpoints and catch-up."""

import runpy
import sys
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
import torch

from moe_fragment import ConfigError, OuterOptimizer
from moe_fragment.sync import OuterSGD, Policy, Rounds, SyncConfig
from moe_fragment.sync.outer_check import check_outer_optimizer
from moe_fragment.sync.outer_optimizer import OuterState
from tests.fabric.pair import fabrics, together
from tests.sync import test_catch_up_diloco as catch_up
from tests.sync.copies import SIZES, Copy, read_piece, synced
from tests.sync.test_asynchronous import asynchronous, resumed, saved, wait_for_reply

EXAMPLES = Path(__file__).parents[2] / "recipes" / "examples"
CPU = torch.device("cpu")
DILOCO = SyncConfig(strategy="diloco")
UPDATES = torch.randn(6, 32, generator=torch.Generator().manual_seed(0)) / 100

with mock.patch.object(sys, "path", [str(EXAMPLES), *sys.path]):
    OuterAdam = runpy.run_path(str(EXAMPLES / "outer_adam.py"))["OuterAdam"]


def torch_adam(parameters):
    """Return torch's counterpart of the example's optimizer."""
    outer = OuterAdam()
    return torch.optim.Adam(parameters, outer.learning_rate, (outer.beta1, outer.beta2), outer.eps)


def expected_weights(initial):
    weights = torch.full((32,), initial)
    optimizer = torch_adam([weights])
    for update in UPDATES:
        weights.grad = -update
        optimizer.step()
    return weights


@dataclass
class Rule(OuterOptimizer):
    """Runs a function as its update."""

    function: object
    state_names: tuple = ()

    def update(self, weights, gradient, state, step):
        self.function(weights, gradient, state)


class Counting(OuterOptimizer):
    calls = 0

    def update(self, weights, gradient, state, step):
        self.calls += 1
        weights.sub_(gradient / self.calls)


def descend(weights, gradient, _):
    weights.sub_(gradient)


@pytest.mark.parametrize(
    ("optimizer", "config", "message"),
    [
        (torch.optim.SGD([torch.zeros(1)]), DILOCO, "subclass of moe_fragment.OuterOptimizer"),
        (OuterAdam, DILOCO, "must be an instance"),
        (OuterAdam(), SyncConfig(), "no effect with all-reduce; set sync.strategy to one of diloco, "),
        (OuterAdam(), SyncConfig(strategy="local_sgd"), "no effect with local SGD"),
        (OuterAdam(), SyncConfig(strategy="diloco", outer={"momentum": 0.5}), "remove sync.outer"),
        *(
            (Rule(descend, names), DILOCO, "tuple of distinct identifiers")
            for names in ("mean", ("weight",), ("a|b",), ("mean", "mean"), (1,), None)
        ),
        (Rule(lambda _, __, state: state["square"], ("mean",)), DILOCO, "'square'.* only the state_names"),
        (OuterAdam(eps=0.0), DILOCO, "NaN"),
        (Rule(lambda weights, gradient, _: weights - gradient), DILOCO, "did not change the weights"),
        (Rule(lambda weights, gradient, _: weights.sub_(gradient / gradient.norm())), DILOCO, "other chunks"),
        (Counting(), DILOCO, "other chunks"),
    ],
)
def test_unusable_optimizer_is_refused(optimizer, config, message):
    with pytest.raises(ConfigError, match=f"outer_optimizer .*{message}"):
        check_outer_optimizer(optimizer, config, CPU)


def test_description_covers_the_hyperparameters():
    describe = partial(check_outer_optimizer, config=SyncConfig(preset="streaming_fp4"), device=CPU)
    assert describe(OuterAdam()) == describe(OuterAdam())
    optimizers = [None, OuterSGD(), OuterAdam(), OuterAdam(beta2=0.951), OuterAdam(eps=1e-4)]
    assert len(set(map(describe, optimizers))) == len(optimizers)


def diloco(fabric, optimizer, updates, checkpoint=None):
    """Take one outer step per update. Return the weights, and a checkpoint from which to continue."""
    copy = Copy(SIZES)
    sync = synced(fabric, copy, Rounds(every=1, outer=optimizer, check_every=1))
    if checkpoint is not None:
        metadata, pieces, copy.flat[:] = checkpoint
        sync.restore(partial(read_piece, pieces), metadata)
    for step, update in enumerate(updates, 1):
        copy.flat += update
        assert [report.outcome for report in sync.after_step(step, 1)] == ["merged"]
    return copy.flat, saved(sync, copy)


def test_diloco_matches_torch_and_resumes_bit_identically():
    def run(fabric):
        whole, _ = diloco(fabric, OuterAdam(), UPDATES)
        _, checkpoint = diloco(fabric, OuterAdam(), UPDATES[:3])
        assert {kind for kind, _ in checkpoint[1]} == {"outer_weight", "outer_exp_avg", "outer_exp_avg_sq"}
        assert torch.equal(diloco(fabric, OuterAdam(), UPDATES[3:], checkpoint)[0], whole)
        return whole

    for weights in together(fabrics(2), run):
        torch.testing.assert_close(weights, expected_weights(1.0))


def test_state_may_be_assigned_and_the_gradient_overwritten():
    """The checksum before the vote calls the optimizer too, which must not change the real step."""

    def momentum(weights, gradient, state):
        state["mean"] = state["mean"] * 0.5 + gradient
        weights.sub_(gradient.copy_(state["mean"]))

    [fabric] = fabrics(1)
    actual, _ = diloco(fabric, Rule(momentum, ("mean",)), UPDATES)
    assert torch.equal(actual, diloco(fabric, OuterSGD(1.0, 0.5, nesterov=False), UPDATES)[0])


def test_state_of_another_optimizer_is_reset():
    [fabric] = fabrics(1)
    _, (metadata, pieces, weights) = diloco(fabric, OuterSGD(), UPDATES)
    del metadata["own"][0]["optimizer"]  # as in earlier releases
    trained, (metadata, pieces, _) = diloco(fabric, OuterAdam(), UPDATES, (metadata, pieces, weights))
    torch.testing.assert_close(trained - weights, expected_weights(0.0))
    expected = {"class": "OuterAdam", "state": ["exp_avg", "exp_avg_sq"], "steps": len(UPDATES)}
    assert metadata["own"][0]["optimizer"] == expected
    assert "outer_velocity" not in {kind for kind, _ in pieces}


def test_built_in_optimizer_does_not_inherit_a_state_of_the_same_name():
    def accumulate(weights, gradient, state):
        weights.sub_(state["velocity"].add_(gradient))

    [fabric] = fabrics(1)
    weights, checkpoint = diloco(fabric, Rule(accumulate, ("velocity",)), UPDATES)
    trained, _ = diloco(fabric, OuterSGD(), UPDATES, checkpoint)
    torch.testing.assert_close(trained - weights, diloco(fabric, OuterSGD(), UPDATES)[0] - 1.0)


@pytest.mark.parametrize(
    ("saved_by", "resumed_by", "warning"),
    [
        (OuterAdam(), OuterAdam(learning_rate=0.1), ""),
        (OuterSGD(momentum=0.0), OuterSGD(), ""),
        (OuterSGD(), type("Subclass", (OuterSGD,), {})(), ""),
        (OuterSGD(), OuterSGD(momentum=0.0), "from OuterSGD with the state ['velocity'] to OuterSGD with []"),
        (Rule(descend, ("velocity",)), OuterSGD(), "from Rule with the state ['velocity'] to OuterSGD"),
        (Rule(descend), OuterSGD(), "from Rule with the state [] to OuterSGD"),
    ],
)
def test_resume_with_another_optimizer_warns(saved_by, resumed_by, warning):
    state = OuterState()
    assert not state.describe_reset(resumed_by)
    state.step(saved_by, torch.ones(32), UPDATES[0].clone(), CPU)
    described = state.describe_reset(resumed_by)
    assert warning in described
    assert bool(described) == bool(warning)


def test_parameter_server_matches_torch_across_a_resume():
    policy = Policy(OuterAdam(), quorum=1, grace=0.0, merge="average")

    def push(sync, copy, first, updates):
        for index, update in enumerate(updates):
            copy.flat += update
            sync.after_step(first + 2 * index + 2, 10)
            wait_for_reply(sync)
            sync.after_step(first + 2 * index + 3, 0)

    def run(fabric):
        copy = Copy(SIZES, 0.0)
        sync = asynchronous(fabric, copy, policy)
        sync.begin(0)
        push(sync, copy, 0, UPDATES[:2])
        checkpoint = saved(sync, copy)
        sync.close()
        assert checkpoint[0]["served_state"][0]["optimizer"]["steps"] == 2
        sync, copy = resumed(fabric, checkpoint, policy)
        push(sync, copy, 4, UPDATES[2:])
        sync.close()
        return copy.flat

    [weights] = together(fabrics(1), run)
    torch.testing.assert_close(weights, expected_weights(0.0))


def test_newcomer_receives_the_state():
    """Outer steps follow the transfer, so the weights would differ if a state tensor or the step count did."""
    shared = {}
    train = partial(catch_up.train, shared=shared, steps=20, follows=True, outer=OuterAdam())
    (first, caught_up_at), _, (late, _) = together(fabrics(3), train)
    assert caught_up_at < 12
    assert torch.equal(first, late)
