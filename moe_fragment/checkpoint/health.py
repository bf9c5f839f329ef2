"""Judges whether the state in a checkpoint is healthy.

A *corrupt* checkpoint has weights that are certainly wrong. The catalog treats it as damaged. A *diverged* one was
saved while the loss was not finite or far above its earlier values. That may have another cause, such as the data, so
the checkpoint can still be restored.
"""

from __future__ import annotations

import math
import statistics
from dataclasses import dataclass, field

from moe_fragment.checkpoint.canonical_state import WEIGHT
from moe_fragment.checkpoint.rank_file import ChunkedTensor, Tensors
from moe_fragment.sync.cluster_health import ClusterHealth
from moe_fragment.sync.magnitude import MAX_MAGNITUDE, is_exploded
from moe_fragment.sync.state import OUTER_PREFIX, SERVED_PREFIX
from moe_fragment.sync.update_check import Exclusion, Fault

EXPLODED = f"a value that is NaN or beyond {MAX_MAGNITUDE:g}"
_LOSS_STEPS = 10
_MAX_LOSS_FACTOR = 3.0
_MAX_LOSS_RISE = 3.0
"""In nats, for a cross-entropy. The factor alone would flag the noise of a loss that is close to zero."""


@dataclass
class LossTrend:
    """The losses of a cluster's latest steps, and the lowest median that such a window has had."""

    cluster: str = ""
    recent: list[float] = field(default_factory=list)
    lowest: float | None = None

    def record(self, loss: float) -> None:
        """Add the loss of a step that was applied."""
        if not math.isfinite(loss):
            return
        self.recent = [*self.recent, loss][-_LOSS_STEPS:]
        if len(self.recent) == _LOSS_STEPS:
            median = statistics.median(self.recent)
            self.lowest = median if self.lowest is None else min(self.lowest, median)

    def describe_rise(self) -> str:
        """Say how far the loss has risen, or return an empty string if that is within the usual range."""
        if self.lowest is None or self.lowest < 0:  # a loss that can be negative has no known scale
            return ""
        median = statistics.median(self.recent)
        if median <= max(_MAX_LOSS_FACTOR * self.lowest, self.lowest + _MAX_LOSS_RISE):
            return ""
        return f"the loss has risen from {self.lowest:.3g} to {median:.3g}"


@dataclass(frozen=True)
class CheckpointHealth:
    """What was wrong with a cluster's state when it was saved. Both reasons are empty for a healthy checkpoint."""

    corruption: str = ""
    divergence: str = ""
    loss: LossTrend = field(default_factory=LossTrend)

    @property
    def problem(self) -> str:
        """The worse of the two reasons."""
        return self.corruption or self.divergence


def judge_state(health: ClusterHealth, loss: LossTrend) -> CheckpointHealth:
    """Return what training has shown about the current state. `find_exploded` inspects its tensors."""
    corruption = ""
    if health.fault > Fault.GRADIENTS:
        corruption = f"the cluster was faulty, because {Exclusion(0, health.fault).reason}"
    divergence = loss.describe_rise()
    if health.is_suspect:
        divergence = f"the last {health.non_finite_steps} steps had no usable gradients"
    return CheckpointHealth(corruption, divergence, LossTrend(loss.cluster, [*loss.recent], loss.lowest))


def find_exploded(tensors: Tensors) -> str:
    """Name a weight among a rank's checkpoint `tensors` that no training produces, or return an empty string."""
    for key, values in tensors.items():
        kind, _, rest = key.partition("|")
        if kind != WEIGHT and not kind.startswith((OUTER_PREFIX, SERVED_PREFIX)):
            continue
        # A snapshot starts with these fp32 tensors, so their chunks are aligned.
        parts = (
            [chunk.view(values.dtype) for chunk in values.chunks]
            if isinstance(values, ChunkedTensor)
            else [values]
        )
        if any(map(is_exploded, parts)):
            return f"the {kind} tensor of {rest.rpartition('|')[0]} has {EXPLODED}"
    return ""
