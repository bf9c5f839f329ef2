"""Tests when a step starts with a rendezvous, without a coordinator."""

from unittest import mock

from moe_fragment.coordination.vote_history import VoteHistory
from moe_fragment.fabric.byte_meter import ByteMeter
from moe_fragment.fabric.gateway import Gateway
from moe_fragment.fabric.intra_cluster import ClusterGroup
from moe_fragment.fabric.rails import ExchangeError
from moe_fragment.fabric.rendezvous import Rendezvous
from moe_fragment.fabric.roster import Roster
from moe_fragment.fabric.step_failure import StepFailure
from moe_fragment.fabric.step_sequencer import StepSequencer


def build() -> tuple[StepSequencer, StepFailure, mock.Mock]:
    roster = Roster(0, ("ada", "bob"))
    gateway = Gateway(roster, ByteMeter())
    failure = StepFailure(gateway)
    rendezvous = mock.Mock(Rendezvous, is_due=False)
    steps = StepSequencer(roster, ClusterGroup(None), gateway, failure, VoteHistory(), rendezvous)
    return steps, failure, rendezvous


def test_failure_after_a_membership_update_counts_for_that_step_only() -> None:
    steps, failure, _ = build()
    steps.update_membership(3)
    failure.record(ExchangeError("broken"))
    steps.begin_step(3)
    assert failure.error is not None
    steps.begin_step(4)
    assert failure.error is None


def test_waiting_cluster_is_admitted_only_on_request() -> None:
    steps, _, rendezvous = build()
    rendezvous.run.return_value = {0: {"step": 4}, 1: {"joins": True}}
    steps.has_waiting_joiner = True
    steps.begin_step(3)
    assert steps.admit_joiners(4, apart=False) == (4, (1,))
    assert steps.admit_joiners(5, apart=False) == (5, ())
    rendezvous.run.assert_called_once_with({"step": 4}, welcomes=True)
