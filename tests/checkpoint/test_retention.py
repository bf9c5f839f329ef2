"""A checkpoint is kept for as long as it may be the newest one that a slower cluster has finished."""

import pytest

from moe_fragment.checkpoint.retention import ProtectedSteps


@pytest.mark.parametrize("lockstep", [True, False])
@pytest.mark.parametrize(
    ("is_idle", "has_rejoined", "expected"),
    [(True, False, {20}), (False, False, {10, 20}), (True, True, {10, 20})],
)
def test_steps_kept_by_the_third_save(lockstep, is_idle, has_rejoined, expected):
    protected = ProtectedSteps(lockstep=lockstep)
    for step in (10, 20):
        protected.confirm_step(step)
        protected.add(step, background=True)
    if has_rejoined:
        protected.record_rejoin()
    protected.confirm_step(30)
    if is_idle:
        protected.confirm_idle(30)
    assert protected.steps == expected


def test_saves_between_outer_steps_keep_the_last_confirmed_step():
    protected = ProtectedSteps(lockstep=False)
    protected.common = 1
    for step in range(2, 8):
        protected.confirm_idle(step)
        protected.add(step, background=True)
    assert protected.steps == {1, 2, 6, 7}
    protected.confirm_step(8)
    assert protected.steps == {6, 7}


def test_progress_after_a_rejoin_does_not_confirm_earlier_saves():
    protected = ProtectedSteps(lockstep=False)
    protected.common = 10
    for step in (20, 30):
        protected.add(step, background=True)
    protected.record_rejoin()
    protected.confirm_step(35)
    assert protected.steps == {10, 20, 30}
    protected.add(40, background=False)
    protected.confirm_step(45)
    assert protected.steps == {40}


def test_save_for_a_rejoining_cluster_stays_until_a_later_one_is_confirmed():
    protected = ProtectedSteps(lockstep=True)
    protected.common = 3
    protected.add_uncertain(5)
    assert protected.steps == {3, 5}
    protected.add(7, background=False)
    assert protected.steps == {7}


def test_repeated_losses_keep_a_bounded_number_of_possibly_complete_steps():
    protected = ProtectedSteps(lockstep=True)
    protected.common = 1
    for step in range(2, 10):
        protected.add(step, background=False)
        protected.record_rejoin()
    assert protected.steps == {1, 6, 7, 8, 9}
