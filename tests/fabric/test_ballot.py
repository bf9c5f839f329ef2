"""A vote carries each cluster's ballot with its field names and types."""

import math
from dataclasses import dataclass
from enum import IntEnum

from moe_fragment.fabric import FAILED, OK, SKIPPED
from moe_fragment.fabric.ballot import flatten, unflatten
from tests.fabric.pair import fabrics, together


class Color(IntEnum):
    RED = 0
    BLUE = 1


@dataclass(frozen=True)
class Inner:
    color: Color
    is_ready: bool


@dataclass(frozen=True)
class Ballot:
    loss: float
    count: int
    parts: list[Inner]
    table: list[list[float]]
    extra: Inner | None = None


def ballot_of(cluster):
    return Ballot(cluster / 2, 2**52 + cluster, [Inner(Color(cluster), bool(cluster))], [[1.5], [cluster, 3]])


def test_every_cluster_receives_all_ballots():
    def run(fabric):
        with fabric.commit_scope(0) as scope:
            return scope.vote(SKIPPED if fabric.cluster else OK, ballot_of(fabric.cluster))

    for result in together(fabrics(2), run):
        assert result.outcome == SKIPPED
        assert result.ballots == {0: ballot_of(0), 1: ballot_of(1)}
        other = result.ballots[1]
        assert type(other.count) is int
        assert other.parts[0].color is Color.BLUE
        assert other.parts[0].is_ready is True


def test_annotation_decides_the_type_instead_of_the_own_value():
    """A cluster without data may hold the integer 0 in a field for which another one sends a fraction or NaN."""
    idle = Ballot(0, 0, [], [[0]])
    received = unflatten(flatten(Ballot(math.nan, 3, [], [[0.25]])), idle)
    assert math.isnan(received.loss)
    assert received.table == [[0.25]]


def test_local_vote_has_only_the_own_ballot():
    def run(fabric):
        with fabric.local_commit_scope() as scope:
            return scope.vote(OK, ballot_of(fabric.cluster)).ballots

    assert together(fabrics(2), run) == [{0: ballot_of(0)}, {1: ballot_of(1)}]


def test_ballots_of_a_failed_exchange_are_zero():
    def run(fabric):
        with fabric.commit_scope(0) as scope:
            fabric.force_reconnect(1 - fabric.cluster, "a test has closed the link")
            return scope.vote(FAILED, ballot_of(1))

    for result in together(fabrics(2), run):
        assert result.outcome == FAILED
        assert [set(flatten(ballot)) for ballot in result.ballots.values()] == [{0.0}, {0.0}]
