"""Tests the membership that one rank keeps, without a fleet."""

from moe_fragment.fabric.roster import Roster

NAMES = ("ada", "bob", "cyd")


def test_staged_quorum_takes_effect_only_when_applied() -> None:
    roster = Roster(0, NAMES, min_clusters=2)
    roster.stage_quorum((0, 2), {"bob": "preempted"})
    assert roster.has_pending_quorum
    assert roster.present == (0, 1, 2)
    assert roster.can_spare_cluster

    roster.apply_quorum()
    assert not roster.has_pending_quorum
    assert roster.present == (0, 2)
    assert roster.lost_clusters == {"bob": "preempted"}
    assert not roster.can_spare_cluster


def test_cluster_that_catches_up_does_not_contribute() -> None:
    roster = Roster(0, NAMES)
    roster.catching_up = (1,)
    assert roster.contributing == (0, 2)
