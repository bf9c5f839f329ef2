"""Gradients that accumulate in place equal those of DeepSpeed's own ZeRO-2, and need no copies."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from typing import Any
from unittest import mock

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from tests.compiling import compiling
from tests.fleet.exact import with_deepspeed_gradients
from tests.fleet.training import EXPECTED_TOKENS, Scenario, canonical, start

pytestmark = pytest.mark.slow


@dataclass(frozen=True)
class Configured(Scenario):
    """A scenario with further DeepSpeed settings."""

    zero_options: dict[str, Any] = field(default_factory=dict)
    communication: str | None = "fp32"

    def deepspeed_config(self, cluster):
        config = super().deepspeed_config(cluster)
        config["zero_optimization"] |= self.zero_options
        return config | {"communication_data_type": self.communication}


def run_passes(rank, scenario, stepper):
    with stepper.begin(rank.next_step()) as scope:
        with stepper.forward_and_backward(0) as totals:
            batches = scenario.batches(0, scenario.reader(rank.place))
            totals.tokens, totals.loss = stepper.engine.run(batches, EXPECTED_TOKENS)
        gradients = stepper.reduce(0)
        stepper.vote(scope, totals, gradients.norms)
    result = canonical(rank, stepper, gradients.flats)
    stepper.shards.discard_step()
    return result


def summed_gradients(rank, scenario):
    """Return the gradients of a step that follows a discarded one."""
    with mock.patch("moe_fragment.backends.deepspeed.gradient_buffers.gradient_chunk", return_value=1000):
        stepper = start(rank, scenario)
        run_passes(rank, scenario, stepper)
        gradients = run_passes(rank, scenario, stepper)
    stepper.engine.destroy()
    return gradients


SMALL_BUCKETS = {"reduce_bucket_size": 1500}
CASES = {
    "zero1-fp32": Configured(zero="zero1-fp32"),
    "zero1-bf16": Configured(zero="zero1-bf16", communication=None),
    "zero1-bf16-sent-in-bf16": Configured(zero="zero1-bf16", communication="bf16"),
    "zero1-delayed-wgrad": Configured(zero="zero1-fp32", defer=2),
    "zero2-fp32-small-buckets": Configured(zero="zero2-fp32", zero_options=SMALL_BUCKETS),
    "zero2-bf16": Configured(zero="zero2-bf16"),
    "zero2-bf16-sent-in-bf16": Configured(zero="zero2-bf16", communication="bf16"),
    "zero2-overlapped": Configured(zero="zero2-bf16", zero_options=SMALL_BUCKETS | {"overlap_comm": True}),
    "zero2-reordered": Configured(
        zero="zero2-fp32", zero_options={"round_robin_gradients": True, "parameter_alignment": True}
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_gradients_match_deepspeed(fleets, name):
    scenario = replace(CASES[name], sizes=(3, 1), accumulation=3)
    zero2 = scenario.zero.replace("zero1", "zero2")
    plain = replace(scenario, zero=zero2, zero_options={}, communication="fp32", defer=0)
    actual = fleets(3, 1).run(summed_gradients, scenario)
    expected = fleets(3, 1).run(with_deepspeed_gradients, summed_gradients, plain)
    # DeepSpeed divides bf16 gradients by the three ranks before it converts them.
    tolerance = 2**-7 if "bf16" in scenario.zero else 1e-6
    for (ours, *_), (theirs, *_) in zip(actual, expected, strict=True):
        assert len(theirs) > 30
        for key, gradient in theirs.items():
            assert (ours[key] - gradient).norm() <= tolerance * gradient.norm(), key


def gradients_with_blocks_on_the_first_rank(rank, scenario, compiles):
    stepper = start(rank, scenario)
    assert not stepper.engine.needs_gradient_order
    with compiling() if compiles and rank.fabric.local_rank == 0 else nullcontext() as compiler:
        gradients = run_passes(rank, scenario, stepper)
    stepper.engine.destroy()
    assert compiler is None or "attention and router" in compiler.report.graphs
    return gradients


@pytest.mark.timeout(600)
def test_ranks_may_produce_the_gradients_of_a_layer_in_different_orders(fleets):
    """A compiled block returns all its gradients at once, and a rank whose batch it does not fit runs eagerly."""
    scenario = Configured(model="fragment", sizes=(2, 1), zero="zero2-fp32", zero_options=SMALL_BUCKETS)
    expected, actual = (
        fleets(2, 1).run(gradients_with_blocks_on_the_first_rank, scenario, compiles, timeout_s=300)[0][0]
        for compiles in (False, True)
    )
    for key, gradient in expected.items():
        assert (actual[key] - gradient).norm() <= 1e-5 * gradient.norm(), key


class Writes(TorchDispatchMode):
    """Records the operators that write to some storages, with the dtype of their second operand."""

    def __init__(self, tensors):
        super().__init__()
        self._storages = {tensor.untyped_storage().data_ptr() for tensor in tensors}
        self.operators = []

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        writes = operator._schema.is_mutable and isinstance(args[0], torch.Tensor)
        if writes and args[0].untyped_storage().data_ptr() in self._storages:
            self.operators.append((operator.overloadpacket.__name__, args[1].dtype, args[0].numel()))
        return operator(*args, **(kwargs or {}))


def check_accumulators(rank, scenario, has_trunk):
    stepper = start(rank, scenario)
    engine = stepper.engine
    accumulators = engine.accumulators.by_parameter
    stacks = {stack for _, _, stack in engine.fragmented.stacked()}
    trunk = {*engine.module.parameters()} - stacks
    assert stacks <= accumulators.keys()
    assert (trunk <= accumulators.keys()) == has_trunk
    assert {parameter for parameter in trunk | stacks if hasattr(parameter, "main_grad")} == stacks

    expected = run_passes(rank, scenario, stepper)
    assert all(parameter.grad is None for parameter in trunk | stacks)

    # A script's `zero_grad` between the micro-batches changes nothing, and what is added to `main_grad` counts once.
    backward = engine.backward

    def interfering_backward(loss, *, last):
        engine.module.zero_grad()
        for stack in stacks:
            stack.main_grad.add_(1.0)
        backward(loss, last=last)

    with mock.patch.object(engine, "backward", interfering_backward):
        actual = run_passes(rank, scenario, stepper)
    added = scenario.accumulation * (1 if scenario.parallel else engine.width)
    for name, gradient in expected.items():
        torch.testing.assert_close(actual[name], gradient + added * ("#" in name), rtol=0, atol=1e-5)

    with Writes(accumulators.values()) as writes:
        loss = sum(parameter.sum() for parameter in accumulators)
        engine.backward(loss, last=False)
    dtype = next(iter(stacks)).dtype
    assert sorted(writes.operators) == sorted(("add_", dtype, each.numel()) for each in accumulators)
    engine.destroy()
    assert not any(hasattr(stack, "main_grad") for stack in stacks)


@pytest.mark.parametrize(
    ("scenario", "has_trunk"),
    [
        (Scenario(sizes=(2, 1), zero="zero1-bf16"), True),
        (Scenario(sizes=(2, 1), zero="zero1-fp32"), True),
        (Scenario(sizes=(1, 1), zero="zero2-bf16"), True),
        (Scenario(sizes=(2, 2), zero="zero2-bf16", parallel=((1.0, 1.0), (1.0, 1.0))), False),
    ],
    ids=["zero1-bf16", "zero1-fp32", "zero2-one-rank", "zero2-expert-parallel"],
)
def test_each_gradient_is_added_once_to_its_accumulator(fleets, scenario, has_trunk):
    fleets(*scenario.sizes).run(check_accumulators, replace(scenario, accumulation=2), has_trunk)
