"""The learning rate depends only on the optimizer step, so the schedule has no state to restore."""

from __future__ import annotations

import itertools
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from moe_fragment.optim.lr_schedule import learning_rate
from moe_fragment.settings.recipe import TrainConfig


def rates(steps: int, **fields: Any) -> list[float]:
    config = TrainConfig(steps=steps, global_batch_size=1, learning_rate=1.0, **fields)
    return [learning_rate(config, step) for step in range(steps)]


def test_warm_up_peak_and_end() -> None:
    """accelerate#2926, LTX-Video-Trainer#67: the end is reached at the last step, not at a fraction of it."""
    actual = rates(11, warmup_steps=4, min_learning_rate=0.25, schedule="linear")
    assert actual[:5] == [0.25, 0.5, 0.75, 1.0, 1.0]
    assert actual[-1] == 0.25
    assert actual[4:] == pytest.approx([1.0 - 0.125 * step for step in range(7)])
    cosine = rates(11, warmup_steps=4, min_learning_rate=0.25)
    assert (cosine[4], cosine[7], cosine[-1]) == pytest.approx((1.0, 0.625, 0.25))
    assert rates(5, schedule="constant", min_learning_rate=0.5) == [1.0] * 5


@pytest.mark.parametrize("schedule", ["cosine", "linear", "constant", "wsd"])
@pytest.mark.parametrize(("steps", "warmup"), [(1, 0), (2, 0), (1, 1), (3, 3), (3, 9)])
def test_short_runs(schedule: str, steps: int, warmup: int) -> None:
    actual = rates(steps, warmup_steps=warmup, schedule=schedule)
    assert all(0 <= rate <= 1 for rate in actual)
    assert actual[0] == (1.0 if not warmup else 1 / warmup)


@given(
    steps=st.integers(1, 300),
    warmup=st.integers(0, 50),
    low=st.floats(0, 1),
    schedule=st.sampled_from(["cosine", "linear"]),
)
def test_rises_then_falls(steps: int, warmup: int, low: float, schedule: str) -> None:
    actual = rates(steps, warmup_steps=warmup, min_learning_rate=low, schedule=schedule)
    up, down = actual[:warmup], actual[warmup:]
    assert up == sorted(up)
    assert all(one >= other - 1e-12 for one, other in itertools.pairwise(down))
    assert all(low - 1e-12 <= rate <= 1 + 1e-12 for rate in down)
    assert not down or down[0] == 1.0
    assert len(down) < 2 or down[-1] == low


def test_schedule_is_independent_of_gradient_accumulation() -> None:
    assert rates(9, accumulation=1) == rates(9, accumulation=4)


def test_warm_up_stable_decay() -> None:
    assert rates(10, warmup_steps=2, schedule="wsd") == [0.5, *[1.0] * 7, 0.5, 0.0]
    assert rates(6, schedule="wsd", decay_steps=4, min_learning_rate=0.2) == pytest.approx(
        [1, 1, 0.8, 0.6, 0.4, 0.2]
    )


@given(step=st.integers(4, 400), longer=st.integers(0, 400))
def test_stable_phase_does_not_depend_on_the_length(step: int, longer: int) -> None:
    """A run can be extended without a jump, and a default cool-down from `step` equals the run of that length."""
    decay_steps = -(-step // 4)
    planned = rates(step + decay_steps, warmup_steps=3, schedule="wsd")
    assert planned[:step] == rates(step + decay_steps + longer, warmup_steps=3, schedule="wsd")[:step]
    assert planned == rates(step + decay_steps, warmup_steps=3, schedule="wsd", decay_steps=decay_steps)
