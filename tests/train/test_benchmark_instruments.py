"""Tests the operator clock and the launch counter of the training benchmarks."""

import threading
import time
from contextlib import closing

import pytest
import torch

from benchmarks.train.launch_counter import LaunchCounter
from benchmarks.train.operator_clock import ATTENTION, MATMUL, OperatorClock
from benchmarks.workers import Workers
from moe_fragment.compilation.compiler import Compiler
from moe_fragment.compilation.region import region, set_runner


def test_the_clock_counts_the_matmuls_inside_a_grouped_matmul_once():
    x = torch.ones(512, 256)
    weight = torch.ones(2, 256, 256)
    ends = torch.tensor([256, 512], dtype=torch.int32)
    with closing(OperatorClock()) as clock:
        started_s = time.thread_time()
        result = torch._grouped_mm(x, weight, ends)
        elapsed_s = time.thread_time() - started_s
    assert result.eq(256).all()
    assert 0 < clock.seconds[MATMUL] <= elapsed_s


def test_the_clock_separates_attention_and_ignores_other_operators():
    x = torch.ones(1, 2, 64, 16)
    with closing(OperatorClock()) as clock:
        torch.nn.functional.scaled_dot_product_attention(x.exp(), x, x)
    torch.mm(x[0, 0], x[0, 0].T)
    assert [*clock.seconds] == [ATTENTION]


def test_eager_operators_move_only_the_elements_that_they_touch():
    x = torch.ones(100, 8)
    index = torch.tensor([3, 5])
    with LaunchCounter() as counter:
        torch.empty_like(x).copy_(x[0].expand(100, 8))
        x.view(50, 16).index_select(0, index)
    launches = [(launch.operator, launch.moved_bytes) for launch in counter.launches]
    assert launches == [("copy_", 32 + 3200), ("index_select", 16 + 2 * 128)]


def test_a_foreach_operator_writes_its_first_list():
    targets = [torch.ones(8), torch.ones(4)]
    sources = [target.bfloat16() for target in targets]
    with LaunchCounter() as counter:
        torch._foreach_add_(targets, sources)
        torch._foreach_copy_(targets, sources)
    assert [launch.moved_bytes for launch in counter.launches] == [12 * (4 + 2 + 4), 12 * (2 + 4)]


def test_a_custom_operator_counts_as_the_operators_that_it_calls():
    @torch.library.custom_op("benchmark_instruments::add_product", mutates_args=["total"])
    def add_product(total: torch.Tensor, x: torch.Tensor) -> None:
        total.add_(x @ x)

    x = torch.ones(4, 4)
    total = torch.zeros(4, 4)
    with LaunchCounter() as counter:
        add_product(total, x)
    assert total.eq(4).all()
    assert [launch.operator for launch in counter.launches] == ["mm", "add_"]


def _count_a_waiting_thread(_worker):
    x = torch.ones(8)
    may_start = threading.Event()
    thread = threading.Thread(target=lambda: may_start.wait() and x.neg())
    thread.start()
    counter = LaunchCounter()
    counter.enter_other_threads()
    may_start.set()
    thread.join()
    return [(launch.operator, launch.moved_bytes) for launch in counter.launches]


@pytest.mark.slow
def test_threads_that_already_run_are_counted():
    with closing(Workers(1)) as workers:  # The counter never leaves the threads of its process.
        assert workers.run(_count_a_waiting_thread) == [[("neg", 64)]]


@pytest.mark.slow
def test_a_compiled_update_is_one_kernel_that_moves_the_bytes_of_each_call():
    @region("update", master=[0], gradient=[0])
    def update(master, gradient):
        return master.mul_(0.9).add_(gradient.float(), alpha=-0.1)

    small, large = ((torch.ones(size), torch.ones(size, dtype=torch.bfloat16)) for size in (64, 1000))
    counter = LaunchCounter()
    compiler = Compiler()
    set_runner(compiler)
    try:
        with counter.counting_graphs():
            update(*small)
            counter.launches.clear()
            with counter:
                update(*small)
                update(*large)
    finally:
        set_runner(None)
    assert compiler.report.graphs == {"update": 1}, compiler.report.failures
    assert [launch.moved_bytes for launch in counter.launches] == [64 * (4 + 2 + 4), 1000 * (4 + 2 + 4)]
    assert {launch.source for launch in counter.launches} == {
        "compiled test_benchmark_instruments.py: update"
    }
