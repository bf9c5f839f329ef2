"""Tests the operator clock and the launch counter of the training benchmarks."""

import time
from contextlib import closing

import pytest
import torch

from benchmarks.train.launch_counter import LaunchCounter
from benchmarks.train.operator_clock import ATTENTION, MATMUL, OperatorClock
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


@pytest.mark.slow
def test_a_compiled_norm_is_one_kernel_that_reads_and_writes_once():
    @region("norm", x_TD=[0])
    def norm(x_TD):
        return x_TD * x_TD.square().mean(1, keepdim=True).rsqrt()

    x = torch.ones(64, 256)
    counter = LaunchCounter()
    try:
        with counter.counting_regions(Compiler()), counter:
            norm(x)
            counter.launches.clear()
            norm(x)
    finally:
        set_runner(None)
    launches = [(launch.source, launch.moved_bytes) for launch in counter.launches]
    assert launches == [("region norm", 2 * x.nbytes)]
