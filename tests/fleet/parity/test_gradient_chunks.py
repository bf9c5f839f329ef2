"""Gradient views and chunked conversions train like DeepSpeed's whole-buffer copies."""

from __future__ import annotations

from contextlib import ExitStack
from unittest import mock

import pytest
import torch

from tests.fleet.training import Scenario, start

pytestmark = pytest.mark.slow

PLAIN = {
    "backends.deepspeed.engine.skip_single_rank_reduction": lambda engine: None,
    "backends.deepspeed.engine.chunk_gradient_casts": lambda engine: None,
    "backends.deepspeed.zero.join_gradients": lambda parts, dtype: torch.cat(
        [part.flatten().to(dtype) for part in parts]
    ),
}
CHUNKED = {"backends.deepspeed.gradient_copies.gradient_chunk": lambda on_cpu: 1000}


def train_patched(rank, scenario, patches):
    """Return the master weights, our last gradient norm and DeepSpeed's."""
    with ExitStack() as stack:
        for name, replacement in patches.items():
            stack.enter_context(mock.patch(f"moe_fragment.{name}", replacement))
        stepper = start(rank, scenario)
        stack.callback(stepper.engine.destroy)
        for step in range(2):
            report = stepper.step(rank.next_step(), scenario.batches(step, rank.place), learning_rate=1e-3)
        norm = float(stepper.engine.deepspeed.get_global_grad_norm() or 0)
        return torch.cat(stepper.shards.masters()).detach(), report.grad_norm, norm


def train_both(rank, scenario):
    return [train_patched(rank, scenario, patches) for patches in (PLAIN, CHUNKED)]


@pytest.mark.parametrize("zero", ["zero1-fp32", "zero1-bf16", "zero2-bf16", "zero3-fp32"])
def test_chunks_match_whole_buffers(fleets, zero):
    for ranks in fleets(2, 1).run(train_both, Scenario(sizes=(2, 1), zero=zero, accumulation=2)):
        for plain, chunked in ranks:
            assert len(plain[0]) > 5000
            assert torch.equal(chunked[0], plain[0])
            assert chunked[1:] == pytest.approx(plain[1:], rel=1e-6)
