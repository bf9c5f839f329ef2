"""Makes the ranks of a command faulty. Preload this module, and describe the fault in the environment variable `FAULT`.

The value is `KIND CLUSTER STEP`, such as `weight gcp 15`. The kinds are:

* `weight`, `frozen`: a trained or a frozen weight becomes 6.6e37 before that step, once on each machine.
* `gradients`: the gradients are NaN in that step and all later ones.
* `between`: the rank is killed after the trunk's outer step and before the experts', once on each machine.
* `none`: there is no fault. The cluster saves the sum of all its optimizer's updates in `TRAINED_FILE`.
"""

from __future__ import annotations

import os
import signal
from functools import partial
from pathlib import Path
from typing import Any

import torch

from moe_fragment.runtime.optimizer_step import StepExecutor

VARIABLE = "FAULT"
TRAINED_FILE = "trained.pt"
FLIPPED = 6.6e37
"""What 0.19 becomes if its highest exponent bit flips."""
_begin = StepExecutor.begin
_summed_gradient = StepExecutor._summed_gradient


def _active_fault(executor: Any) -> str:
    if VARIABLE not in os.environ:
        return ""
    kind, cluster, step = os.environ[VARIABLE].split()
    fabric = executor.fabric
    return kind if fabric.names[fabric.cluster] == cluster and executor.open_index + 1 >= int(step) else ""


def _record_updates(shards: Any) -> None:
    """Make a cluster of one rank add up its optimizer's updates by parameter."""
    step = shards.step
    totals = {shard.name: torch.zeros(shard.size) for shard in shards.shards}

    def recorded_step() -> None:
        before = [master.detach().clone() for master in shards.masters()]
        step()
        changes = [master.detach() - old for master, old in zip(shards.masters(), before, strict=True)]
        for shard in shards.shards:
            totals[shard.name] += changes[shard.flat].narrow(0, shard.position, shard.size)
        torch.save(totals, TRAINED_FILE)

    shards.step = recorded_step


def _begin_faulty_step(executor: Any, number: int) -> Any:
    executor.open_index = number
    kind = _active_fault(executor)
    marker = Path("fault.injected")
    if kind in ("weight", "frozen") and not executor.fabric.local_rank and not marker.exists():
        marker.touch()
        frozen = (weight for name, weight in executor.engine.module.named_parameters() if "norm" in name)
        target = executor.shards.masters()[0] if kind == "weight" else next(frozen)
        target.data.view(-1)[0] = FLIPPED
    if kind == "none" and "step" not in vars(executor.shards):
        _record_updates(executor.shards)
    if kind == "between" and not marker.exists():
        executor.sync.syncs[1].before_outer_step = partial(_die, marker)
    return _begin(executor, number)


def _die(marker: Path) -> None:
    marker.touch()
    os.kill(os.getpid(), signal.SIGKILL)


def _faulty_gradient(executor: Any, flat: int) -> torch.Tensor:
    gradient = _summed_gradient(executor, flat)
    return gradient.fill_(torch.nan) if _active_fault(executor) == "gradients" else gradient


StepExecutor.begin = _begin_faulty_step
StepExecutor._summed_gradient = _faulty_gradient
