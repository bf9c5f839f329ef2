"""Regions compile once, fall back to eager mode, and leave their callers' state alone."""

from __future__ import annotations

import threading
from contextlib import contextmanager
from dataclasses import dataclass

import pytest
import torch
from torch.utils.checkpoint import checkpoint
from torch.utils.flop_counter import FlopCounterMode

from moe_fragment.compilation.agreement import DisagreementError, check_agreement
from moe_fragment.compilation.region import region
from tests.compiling import compiling


@region("scaled sine", in_background=True, x_TD=[0])
def scaled_sine(x_TD, weight_D):
    return x_TD.sin() * weight_D


def inputs(tokens, width=4):
    generator = torch.Generator().manual_seed(tokens)
    return [
        torch.randn(shape, generator=generator, requires_grad=True) for shape in ((tokens, width), (width,))
    ]


def assert_eager_gradients(function, args):
    expected = torch.autograd.grad(scaled_sine.function(*args).square().sum(), args)
    torch.testing.assert_close(torch.autograd.grad(function(*args).square().sum(), args), expected)


def test_one_graph_serves_all_token_counts():
    with compiling() as compiler:
        for tokens in (1, 0, 4, 7, 300, 1, 2):  # 4 is also the width
            assert_eager_gradients(scaled_sine, inputs(tokens))
    assert compiler.report.graphs == {"scaled sine": 1}
    assert (compiler.report.compiled_calls, compiler.report.eager_calls.total()) == (4, 3)


@dataclass(frozen=True)
class Weights:
    stacks: dict[str, torch.Tensor]


@region("held weight", x_TD=[0])
def times_held_weight(x_TD, weights):
    return x_TD * weights.stacks["weight"]


def test_parameter_with_an_fp32_accumulator_is_compiled():
    weight = torch.nn.Parameter(torch.ones(4, dtype=torch.bfloat16))
    weight.grad_dtype = None
    weight.grad = torch.zeros(4)
    with compiling() as compiler, torch.no_grad():  # As in a backward pass.
        times_held_weight(torch.ones(3, 4, dtype=torch.bfloat16), Weights({"weight": weight}))
    assert (compiler.report.compiled_calls, compiler.report.failures) == (1, {})


def test_nothing_is_compiled_after_the_warm_up():
    with compiling() as compiler:
        scaled_sine(*inputs(5))
        compiler.is_warming_up = False
        assert_eager_gradients(scaled_sine, inputs(5, width=6))
        assert_eager_gradients(scaled_sine, inputs(9))
    assert compiler.report.graphs == {"scaled sine": 1}
    assert (compiler.report.compiled_calls, compiler.report.eager_calls.total()) == (2, 1)
    assert compiler.missed_calls.total() == 1


@pytest.mark.parametrize("change", ["dtype", "grad mode", "autocast", "reset"])
def test_a_graph_is_not_used_after_a_change_that_it_depends_on(change):
    args = inputs(5)
    with compiling() as compiler:
        scaled_sine(*args)
        compiler.is_warming_up = False
        if change == "dtype":
            args = [tensor.double() for tensor in args]
        if change == "reset":
            torch._dynamo.reset()
        with (
            torch.set_grad_enabled(change != "grad mode"),
            torch.autocast("cpu", enabled=change == "autocast"),
        ):
            assert torch.equal(scaled_sine(*args), scaled_sine.function(*args))
    assert (compiler.report.compiled_calls, compiler.report.eager_calls.total()) == (1, 1)


@region("outer", x_TD=[0])
def outer(x_TD, weight_D):
    return scaled_sine(x_TD, weight_D) + 1


def test_an_inner_region_gets_its_own_graph_only_if_the_outer_one_has_failed():
    backends = iter([wrong_results, torch._dynamo.lookup_backend("aot_eager")])
    with compiling() as working:
        outer(*inputs(5))
    with compiling(backend=lambda *args: next(backends)(*args)) as failing:
        outer(*inputs(5))
    assert working.report.graphs == {"outer": 1}
    assert failing.report.graphs == {"scaled sine": 1}


def broken_compiler(_graph, _inputs):
    raise OSError("no C++ compiler\nmore lines")


def wrong_results(graph, _inputs):
    return lambda *args: [1.001 * result for result in graph(*args)]


def wrong_gradients(graph, _inputs):
    return lambda *args: [2 * result - result.detach() for result in graph(*args)]


def not_a_number(graph, _inputs):
    return lambda *args: [result * torch.nan for result in graph(*args)]


@pytest.mark.parametrize(
    ("backend", "reason"),
    [
        (broken_compiler, "compilation failed (OSError: no C++ compiler)"),
        (wrong_results, "its results differ from eager mode by 1.0e-03, where 1.0e-04 is allowed"),
        (wrong_gradients, "its gradients differ from eager mode by 1.0e+00, where 1.0e-04 is allowed"),
        (not_a_number, "its results differ from eager mode by nan, where 1.0e-04 is allowed"),
    ],
)
def test_a_faulty_graph_is_never_used(backend, reason):
    with compiling(backend=backend) as compiler:
        for tokens in (5, 6):
            assert_eager_gradients(scaled_sine, inputs(tokens))
    assert compiler.report.failures == {"scaled sine": (reason, backend is not broken_compiler)}
    assert not compiler.report.compiled_calls


def test_a_later_failure_keeps_the_graphs_that_a_recomputation_needs():
    backends = iter([torch._dynamo.lookup_backend("aot_eager"), wrong_results])
    with compiling(backend=lambda *args: next(backends)(*args)) as compiler:

        def checkpointed(*args):
            result = checkpoint(scaled_sine, *args, use_reentrant=False)
            scaled_sine(*inputs(5, width=6))
            return result

        assert_eager_gradients(checkpointed, inputs(5))
    assert list(compiler.report.failures) == ["scaled sine"]
    assert compiler.report.eager_calls.total() == 1


def test_compiling_runs_no_hooks_and_draws_no_random_numbers():
    args = inputs(5)
    gradients = []
    args[1].register_hook(gradients.append)
    state = torch.get_rng_state()
    events = []

    @contextmanager
    def busy():
        events.append("busy")
        yield

    with compiling(busy=busy):
        scaled_sine(*args).sum().backward()
        scaled_sine(*args)
    assert len(gradients) == 1
    assert events == ["busy"]
    assert torch.equal(torch.get_rng_state(), state)


def test_background_threads_leave_compiling_to_the_training_thread():
    def call_in_background():
        thread = threading.Thread(target=torch.no_grad()(scaled_sine), args=inputs(5))
        thread.start()
        thread.join()

    with compiling() as compiler:
        call_in_background()
        assert not compiler.report.graphs
        compiler.compile_postponed()
        calls = compiler.report.compiled_calls
        call_in_background()
    assert compiler.report.compiled_calls == calls + 1


def test_dispatch_modes_see_every_operator():
    with compiling() as compiler, FlopCounterMode(display=False):
        scaled_sine(*inputs(5))
    assert not compiler.report.graphs


class TestAgreement:
    @staticmethod
    def top_two(flipped_rows):
        def function(scores):
            index = scores.topk(2).indices
            index[:flipped_rows, 1] = scores.argmin(1)[:flipped_rows]
            return scores.gather(1, index), index

        return function

    def test_a_few_ties_may_flip(self):
        scores, _ = inputs(200)
        check_agreement(self.top_two(0), self.top_two(1), [scores], is_exact=False)
        with pytest.raises(DisagreementError, match="5% of its integer results differ"):
            check_agreement(self.top_two(0), self.top_two(20), [scores], is_exact=False)

    def test_any_number_of_near_ties_may_flip_but_no_clear_choice(self):
        def top_two(bias):
            def function(scores):
                index = (scores + bias).topk(2).indices
                return scores.gather(1, index) * index, index

            return function

        scores = torch.tensor([[0.9, 0.5, 0.5, 0.1]] * 50, requires_grad=True)
        second, third, last = torch.eye(4)[1:]
        check_agreement(top_two(1e-6 * second), top_two(1e-6 * third), [scores], is_exact=False)
        with pytest.raises(DisagreementError, match="50% of its integer results differ"):
            check_agreement(top_two(1e-6 * second), top_two(0.5 * last), [scores], is_exact=False)

    def test_exact_regions_may_not_differ_in_one_bit(self):
        def write(value):
            def function(out):
                out.fill_(value)

            return function

        check_agreement(write(1.0), write(1.0), [torch.zeros(3)], is_exact=True)
        with pytest.raises(DisagreementError, match="not bit-identical"):
            check_agreement(write(1.0), write(1.0 + 2**-23), [torch.zeros(3)], is_exact=True)

    def test_half_precision_may_round_less_often(self):
        args = [tensor.detach().bfloat16().requires_grad_() for tensor in inputs(200)]

        def fused(x, weight):
            return scaled_sine.function(x.float(), weight.float()).bfloat16()

        check_agreement(scaled_sine.function, fused, args, is_exact=False)
