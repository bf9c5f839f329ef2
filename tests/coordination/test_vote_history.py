"""Tests the decision about an interrupted vote, without a fleet."""

import pytest

from moe_fragment.coordination.vote_history import VoteHistory

ROWS = [[2.0], [2.0]]


def in_first_vote() -> VoteHistory:
    history = VoteHistory()
    history.begin_quorum(7)
    history.begin_step()
    history.begin_vote()
    return history


def interrupted(*histories: VoteHistory) -> list[dict]:
    return [{**history.report(), "undecided": history.can_repeat} for history in histories]


def test_vote_that_no_cluster_completed_fails() -> None:
    history = in_first_vote()
    assert history.resolve(history.vote_id, interrupted(history, in_first_vote())) == (None, False)
    assert not history.is_behind


@pytest.mark.parametrize("new_step", [True, False])
def test_result_is_adopted_and_the_peers_next_vote_is_repeated_or_skipped(new_step: bool) -> None:
    late = in_first_vote()
    ahead = in_first_vote()
    ahead.record_result(ROWS)
    if new_step:
        ahead.begin_step()
    ahead.begin_vote()
    reports = interrupted(late, ahead)

    assert late.resolve(late.vote_id, reports) == (ROWS, False)
    assert ahead.resolve(ahead.vote_id, reports) == (None, new_step)
    assert late.is_behind is not new_step
    assert not ahead.is_behind
