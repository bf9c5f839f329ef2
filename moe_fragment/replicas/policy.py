"""The hooks through which the training loop keeps frozen replicas available and up to date."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from moe_fragment.checkpoint.progress import Progress

Report = Callable[[str, str], None]
"""Logs an event, given its kind and message."""


class ReplicaPolicy:
    """Decides which frozen replicas a cluster holds. This base class holds none.

    Methods are collective over the fleet unless noted.
    """

    problem = ""
    """Why training cannot continue with the current clusters, or an empty string. Empty on all clusters or on none."""

    def start(self, progress: Progress, newcomers: Sequence[int]) -> None:
        """Prepare the first step. If this cluster rejoins a running fleet, `newcomers` lists all that do so now."""

    def admit(self, step: int, newcomers: Sequence[int]) -> None:
        """Run the counterpart of `start` on a running cluster. `newcomers` is empty if the rejoin failed."""

    def update(self, progress: Progress) -> None:
        """Adapt to the current membership before an attempt at a step or an evaluation, and set `problem`."""

    def after_step(self, step: int) -> None:
        """Send and install the replica updates that are due after `step`, counted from 1."""

    def scalars(self, step: int) -> dict[str, float]:
        """Return the metrics to log for `step`. Not collective."""
        return {}

    def close(self) -> None:
        """Stop all background transfers. Not collective."""
