"""Tests the requests that travel with a vote, without a fleet. The numbers are part of the wire protocol."""

from types import SimpleNamespace

import pytest

from moe_fragment.fabric import OK
from moe_fragment.fabric.intra_cluster import ClusterGroup
from moe_fragment.fabric.roster import Roster
from moe_fragment.fabric.vote_flags import ABSENT, VoteFlags


def flags_of(min_clusters: int | None = None, **requests: object) -> VoteFlags:
    client = {"has_pending_joiner": False, "stop_requested": False, "retiring": None, **requests}
    gateway = SimpleNamespace(member=SimpleNamespace(client=SimpleNamespace(**client)))
    return VoteFlags(Roster(0, ("ada", "bob"), min_clusters), ClusterGroup(None), gateway)


@pytest.mark.parametrize(
    ("requests", "code"),
    [({}, 2), ({"has_pending_joiner": True}, 6), ({"stop_requested": True}, 10), ({"retiring": []}, 130)],
)
def test_coordinators_requests_are_encoded(requests: dict, code: int) -> None:
    assert flags_of(**requests).encode(OK) == code


@pytest.mark.parametrize(("min_clusters", "leaves"), [(1, True), (None, False)])
def test_preempted_cluster_leaves_or_stops_the_fleet(min_clusters: int | None, leaves: bool) -> None:
    flags = flags_of(min_clusters)
    flags.is_preempted = lambda: True
    flags.tally([flags.encode(OK), OK])
    flags.tally([OK, OK])
    assert flags.should_leave(alone=False) is leaves
    assert flags.should_stop(alone=False) is not leaves


def test_checkpoint_needs_all_members_and_failover_needs_one() -> None:
    flags = flags_of()
    flags.wants_checkpoint = True
    flags.can_fail_over = lambda: True
    assert flags.encode(OK) == 98
    flags.tally([98, OK])
    assert flags.failover_requested
    assert not flags.checkpoint_agreed
    flags.tally([98, ABSENT])
    assert flags.checkpoint_agreed
