"""Tests which links a step's errors close, without a fleet."""

from unittest import mock

from moe_fragment.fabric.rails import ExchangeError
from moe_fragment.fabric.step_failure import StepFailure


def test_first_error_is_kept_but_any_error_wakes_an_overlapped_collective() -> None:
    gateway = mock.Mock()
    failure = StepFailure(gateway)
    failure.record(ExchangeError("first"), lost=False)
    failure.step_needs_side = True
    failure.record(ExchangeError("second"))
    assert str(failure.error) == "first"
    assert not failure.lost
    assert gateway.mock_calls == [mock.call.rail.drop("first", lost=False), mock.call.hang_up_side("second")]


def test_silent_peer_is_remembered_after_the_step() -> None:
    failure = StepFailure(mock.Mock())
    failure.record(ExchangeError("no answer", silent="bob"))
    failure.clear()
    assert failure.error is None
    assert not failure.lost
    assert failure.unreachable == ["bob"]
