"""What a cluster keeps on its disk and in the bucket."""

import pytest

from moe_fragment.catalog.pieces import Kind
from moe_fragment.catalog.retention import Retention, deletable
from tests.catalog.builders import FIRST, both, catalog_of, piece, restarted


def kept(pieces, cluster="ada", identity=FIRST, known=None, **fields):
    policy = Retention(cluster=cluster, identity=identity, keep=1, **fields)
    unneeded = deletable(catalog_of(*pieces, known=known), policy)
    return [item.step for item in pieces if item.host == cluster and item not in unneeded]


def test_cluster_that_is_ahead_keeps_the_complete_and_the_pending_step():
    pieces = [*both(1, 2), *(piece("ada", step) for step in (3, 4, 5))]
    assert kept(pieces, pending=[3]) == [2, 3, 5]
    assert kept([item for item in pieces if item.host == "ada"], known=["ada"], confirmed=2) == [2, 5]


def test_last_step_of_the_whole_fleet_is_kept():
    pieces = [*both(1), piece("ada", 2, ["bob"]), piece("ada", 3, ["bob"])]
    assert kept(pieces) == [1, 3]
    assert kept(pieces, "bob") == [1]


def test_returned_cluster_keeps_the_experts_of_the_newest_complete_step():
    pieces = [piece("bob", 1), piece("bob", 2), piece("ada", 5, ["bob"]), piece("bob", 8)]
    assert kept(pieces, "bob") == [2, 8]


def test_experts_stay_for_the_step_before_one_that_an_absent_cluster_may_not_have_saved():
    """Ada and cyd trained steps 20 and 21 without bob, who has then resumed from ada's step 21 without cyd."""
    three = ("ada", "bob", "cyd")
    resumed = restarted(FIRST, 21)
    pieces = [
        piece("bob", 6, clusters=three),
        piece("bob", 7, clusters=three),
        piece("bob", 8, ["ada", "cyd"], clusters=three),
        piece("bob", 21, ["bob"], clusters=three, identity=resumed),
        piece("bob", 24, ["cyd"], clusters=three, identity=resumed),
    ]
    assert kept(pieces, "bob", resumed, known=["bob"], confirmed=21) == [7, 8, 21, 24]


@pytest.mark.parametrize(
    ("rollback", "step", "expected"),
    [
        ({}, 3, [4, 3]),
        ({}, 6, [6]),
        ({"rollbacks": 1, "rollback_step": 2}, 6, [2, 4, 6]),
        ({"rollbacks": 2}, 6, [4, 6]),
        ({"rollbacks": 3}, 6, [6]),
    ],
)
def test_abandoned_step_stays_until_it_is_surpassed_unless_it_was_rolled_back(rollback, step, expected):
    identity = restarted(FIRST, 2, **rollback)
    assert kept([*both(2, 4), *both(step, identity=identity)], identity=identity) == expected


def test_copies_stay_for_as_long_as_their_cluster_is_in_the_run():
    copies = [piece("bob", 2, kind=Kind.BACKUP, host="ada"), piece("cyd", 3, kind=Kind.HANDOVER, host="ada")]
    assert kept([*copies, *both(4)], confirmed=4) == [2, 4]
