"""The learning rate follows the fleet's step index."""

from types import SimpleNamespace

import pytest
import torch

from moe_fragment import ConfigError
from moe_fragment.runtime.lr_control import LearningRateControl


def test_scheduler_advances_once_per_step():
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=1.0)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    control = LearningRateControl(scheduler, SimpleNamespace(learning_rate=0.0))
    for step in (2, 2, 3):  # a resume, a retry and the next step
        control.seek(step)
        assert scheduler.get_last_lr() == [0.5**step]
    scheduler.step()
    with pytest.raises(ConfigError, match=r"remove scheduler\.step\(\)"):
        control.seek(4)
