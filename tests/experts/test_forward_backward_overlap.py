"""The schedule of forward/backward overlap."""

from __future__ import annotations

from contextlib import closing
from functools import partial

import pytest
import torch

from moe_fragment.experts.forward_backward_overlap import ForwardBackwardOverlap
from moe_fragment.experts.interleave import yield_control


def order_of(overlap, fails=""):
    """Return the execution order of three micro-batches that yield twice in forward and in backward."""
    done = []

    def work(name):
        if name == fails:
            raise MemoryError(name)
        done.append(name)

    def forward(index):
        for part in "abc":
            assert torch.is_grad_enabled()
            work(f"F{index}{part}")
            if part != "c":
                yield_control()
        return index

    @torch.no_grad()
    def backward(index, result):
        assert result == index
        for part in "cba":
            yield_control()  # as a recompute does
            work(f"B{index}{part}")
            if part != "a":
                overlap.yield_to_forward()

    overlap.run([partial(forward, index) for index in range(3)], backward)
    return " ".join(done)


@pytest.mark.parametrize("fails", ["F0a", "F0b", "F1a", "F1b", "B0c", "B1b", "B2a"])
def test_order_is_deterministic_after_an_error(fails):
    with closing(ForwardBackwardOverlap(torch.device("cpu"))) as overlap:
        with pytest.raises(MemoryError, match=fails):
            order_of(overlap, fails)
        assert order_of(overlap) == "F0a F0b F0c F1a B0c F1b B0b F1c B0a F2a B1c F2b B1b F2c B1a B2c B2b B2a"


@pytest.mark.parametrize("fails", ["F0b", "F0c", "F1a", "F1b", "F1c", "F2a", "B0c", "B1a"])
@pytest.mark.parametrize(
    ("lead", "pauses", "order"),
    [
        (1, 2, "F0a F0b F1a F0c B0c F1b B0b B0a F2a F1c B1c F2b B1b B1a F2c B2c B2b B2a"),
        (2, 2, "F0a F0b F1a F1b F0c B0c B0b B0a F2a F2b F1c B1c B1b B1a F2c B2c B2b B2a"),
        (1, 9, "F0a F0b F0c F1a B0c F1b B0b F1c B0a F2a B1c F2b B1b F2c B1a B2c B2b B2a"),
    ],
)
def test_forward_starts_at_last_yield_of_previous_forward(lead, pauses, order, fails):
    """It never starts inside a backward, which DeepSpeed would treat as finished. Weight gather never yields."""
    with closing(ForwardBackwardOverlap(torch.device("cpu"), lead=lead, pauses=pauses)) as overlap:
        with pytest.raises(MemoryError, match=fails):
            order_of(overlap, fails)
        assert order_of(overlap) == order
