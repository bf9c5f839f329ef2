"""How far a run is and how fast it goes."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from moe_fragment.viz.data.progress import Followed

_RECENT = 20
"""Steps that the pace is taken from."""


@dataclass(frozen=True)
class Pace:
    """Where a run stands."""

    step: int
    """The last one that all who took part have recorded."""
    time: float
    """When that was, seconds since 1970."""
    loss: float
    """Loss of that step over the whole fleet, nats per token."""
    step_s: float
    """Wall clock from step to step, as most of the last ones took it; NaN after the first."""
    tokens_per_s: float
    without: str
    """Who took no part in that step, as a sentence goes on: ` without ada and bob`. Empty if all did."""


def now(run: Followed) -> Pace | None:
    """Where a run stands; None before its first step."""
    if run.run is None or not run.complete:
        return None
    last = run.recent.until(run.complete + 1)[-_RECENT:]
    # Not the mean: a run that goes on after a night would be slow for its first steps.
    step_s = float(np.median(np.diff(last.time))) if len(last) > 1 else float("nan")
    missed = zip(run.run.clusters, last.of("absent")[-1], strict=True)
    missing = " and ".join(name for name, steps in missed if steps)
    learned = last.of("learned")[-1].sum()
    return Pace(
        step=run.complete,
        time=float(last.time[-1]),
        loss=float(last.of("losses")[-1].sum() / learned) if learned else float("nan"),
        step_s=step_s,
        tokens_per_s=float(last.of("tokens").sum(axis=1).mean() / step_s),
        without=f" without {missing}" if missing else "",
    )
