"""Repeats one step of an earlier run, for `moe-fragment diagnose --replay`.

`train.replay` names the run and the step. Each cluster resumes from its checkpoint of that run and trains through the
step. One extra step follows, because its loss shows the effect of the update. The replay then deletes its own copies of
the checkpoints and keeps its log.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable

from moe_fragment import FleetManager


def replay(fleet: FleetManager, run_step: Callable[[], object]) -> None:
    """Train until step `train.replay.step` of an earlier run has been reproduced.

    One extra step follows, because its loss shows the effect of the reproduced update. If `train.replay.stop_before` is
    set, training instead stops just before the requested step and saves a checkpoint.
    """
    train = fleet.config.train
    assert train.replay is not None
    last = train.replay.step - 1 if train.replay.stop_before else train.replay.step + 1
    while fleet.progress.step < min(last, fleet.progress.last_step) and not fleet.stop_requested():
        run_step()
    if train.replay.stop_before and fleet.progress.step == last:
        fleet.save_checkpoint()
    elif fleet.rank.is_first:
        shutil.rmtree(fleet.directory / "checkpoints", ignore_errors=True)
