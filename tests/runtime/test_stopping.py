"""When a preempted cluster leaves a fleet that takes local steps."""

from __future__ import annotations

from types import SimpleNamespace
from unittest import mock

import pytest

from moe_fragment.launch.preemption import AFTER_OUTER_STEP, NOW
from moe_fragment.runtime.stopping import StopControl, TrainingStopped


@pytest.mark.parametrize(
    ("is_spare", "urgency", "can_train", "leaves"),
    [
        (True, AFTER_OUTER_STEP, True, True),
        (False, AFTER_OUTER_STEP, True, False),
        (False, AFTER_OUTER_STEP, False, True),
        (False, NOW, True, True),
    ],
)
def test_notice_just_after_the_vote_of_an_outer_step(is_spare, urgency, can_train, leaves):
    """If a needed cluster left at once, the others would train on and fail in their next outer step."""
    fabric = mock.Mock(contributing=(0, 1), can_spare_cluster=is_spare, cluster_min=lambda value: value)
    fabric.should_stop.return_value = False
    fabric.should_leave.return_value = True
    progress = SimpleNamespace(step=5, merged_by={"ada": 15}, consumed_by={"ada": 15})
    topology = SimpleNamespace(clusters=[SimpleNamespace(grace_period_s=30.0)])
    stops = StopControl(
        mock.Mock(fabric=fabric, topology=topology), progress, *(mock.Mock() for _ in range(4))
    )
    stops._sync = SimpleNamespace(lockstep=False, steps_before_stop=lambda _step: 5)
    stops._preemption = SimpleNamespace(read=lambda: urgency)
    stops._failover = SimpleNamespace(agreed=lambda _step: [])
    if leaves:
        with pytest.raises(TrainingStopped):
            stops.stop_if_requested(can_train=can_train)
    else:
        stops.stop_if_requested(can_train=can_train)
    assert fabric.leave.called == leaves
