"""The current step, loss and throughput of a tracked run."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from moe_fragment.prose import join_names
from moe_fragment.run_directory import read_total_steps
from moe_fragment.settings.epochs import recorded_steps
from moe_fragment.viz.data.progress import RunTracker

_WINDOW_STEPS = 20
"""Number of recent steps over which throughput is measured."""


@dataclass(frozen=True)
class RunStatus:
    """The progress of a run at its latest complete step."""

    step: int
    """The last step that all participating clusters have recorded."""
    time: float
    """Unix time at which the step was recorded."""
    loss: float
    """Fleet-wide training loss of the step, in nats per token."""
    step_s: float
    """Median wall-clock time between recent steps; NaN if there is only one step."""
    tokens_per_s: float
    without: str
    """A message suffix that names absent clusters, such as ` without ada and bob`; empty if none are absent."""


def total_steps(directories: Iterable[Path]) -> int:
    """Read a run's total number of training steps from its clusters' output directories.

    Runs that use a custom script or train by epochs save this number, because their recipe does not state it. Returns 0
    if no directory has the number.
    """
    return max((read_total_steps(path) or recorded_steps([path]) for path in directories), default=0)


def current_status(run: RunTracker) -> RunStatus | None:
    """Return the current status of a run, or None before its first step."""
    if run.run is None or not run.complete:
        return None
    last = run.recent.until(run.complete + 1)[-_WINDOW_STEPS:]
    # The median ignores the long gap before a resume.
    step_s = float(np.median(np.diff(last.time))) if len(last) > 1 else float("nan")
    missed = zip(run.run.clusters, last.metric("absent")[-1], strict=True)
    missing = join_names(name for name, steps in missed if steps)
    learned = last.metric("learned")[-1].sum()
    return RunStatus(
        step=run.complete,
        time=float(last.time[-1]),
        loss=float(last.metric("losses")[-1].sum() / learned) if learned else float("nan"),
        step_s=step_s,
        tokens_per_s=float(last.metric("input_tokens").sum(axis=1).mean() / step_s),
        without=f" without {missing}" if missing else "",
    )
