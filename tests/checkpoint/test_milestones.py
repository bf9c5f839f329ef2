"""Milestones stay within their number, and cover every age of a run."""

import pytest

from moe_fragment.checkpoint.milestones import add_milestone

STEPS = 50_000


@pytest.mark.parametrize("interval", [25, 100])
@pytest.mark.parametrize(("count", "error"), [(8, 0.5), (28, 0.17)])
def test_every_age_has_a_milestone_nearby(interval, count, error):
    milestones = []
    for step in range(interval, STEPS + 1, interval):
        milestones = add_milestone(milestones, step, count)
        assert len(milestones) <= count + 1
    for age in range(STEPS // 50, STEPS, 97):
        assert min(abs(STEPS - age - step) for step in (0, *milestones)) <= error * age


def test_later_steps_are_forgotten_and_zero_keeps_none():
    assert add_milestone([10, 20, 30], 20, 5) == [10, 20]
    assert add_milestone([10, 20], 30, 0) == []
