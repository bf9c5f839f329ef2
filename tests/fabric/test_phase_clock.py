"""On an accelerator, phases are timed by the device's events, and the host never waits for them."""

from __future__ import annotations

from unittest import mock

import torch

from moe_fragment.fabric import WaitClock
from moe_fragment.observe.step_time import Phase
from tests.fabric.test_transfer import DelayedFuture, FakeStream


def test_queued_kernels_count_towards_the_phase_that_launched_them() -> None:
    stream = FakeStream()
    clock = WaitClock(device=torch.device("cuda"))
    events = []

    def create_event(*_: object, **_options: object) -> mock.Mock:
        events.append(stream.event())
        return events[-1]

    with mock.patch.object(torch, "Event", create_event):
        clock.phases.start(clock.device)
        with clock.phases.phase(Phase.FORWARD):
            stream.work(1.0)
        with clock.phases.phase(Phase.BACKWARD):
            stream.work(2.0)
            with clock.phases.phase(Phase.FORWARD):  # of the next micro-batch
                stream.work(0.5)
            clock.wait(DelayedFuture(stream, 5.0))  # the device is idle for the last 1.5 s
            stream.work(0.25)
        stream.now_s = stream.busy_until_s
        assert clock.reset().exposed_s == 1.5
        assert clock.phases.stop() == {Phase.FORWARD: 1.5, Phase.BACKWARD: 2.25}
    assert not any(event.synchronize.called for event in events)


def test_no_events_accumulate_between_steps() -> None:
    clock = WaitClock(device=torch.device("cuda"))
    with mock.patch.object(torch, "Event") as create_event:
        clock.phases.start(clock.device)
        assert clock.phases.stop() == {}
        with clock.phases.phase(Phase.FORWARD):
            pass
    create_event.assert_not_called()
