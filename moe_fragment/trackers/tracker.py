"""The interface of experiment trackers."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from moe_fragment.observe.writer import WanBytes
from moe_fragment.settings.fleet import FleetConfig


@dataclass(frozen=True)
class TrackerContext:
    """Identifies the run and the cluster whose metrics a tracker receives."""

    config: FleetConfig
    cluster: str
    directory: Path
    """The cluster's run directory."""
    resumed: int | None
    """The step that the run resumes from; None for a new run."""


class Tracker(Protocol):
    """A destination for the metrics of one cluster."""

    def step(self, step: int, scalars: Mapping[str, float], wan_bytes: WanBytes) -> None:
        """Log the metrics of one training step.

        `scalars` maps metric names to values, and contains no NaN or infinity. `wan_bytes[cluster][traffic_type]` holds
        the numbers of bytes sent to and received from another cluster.
        """

    def evaluation(self, step: int, value: float, name: str = "loss") -> None:
        """Log the held-out loss, or the metric `name`, after `step`."""

    def close(self) -> None:
        """Flush pending metrics and release resources."""
