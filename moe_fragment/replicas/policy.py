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
        """Prepare the frozen replicas before this cluster's first step.

        If this cluster is rejoining a running fleet, `newcomers` lists all clusters that rejoin at this step.
        """

    def admit(self, step: int, newcomers: Sequence[int]) -> None:
        """Send rejoining clusters the expert weights that they need for their replicas.

        Running clusters call this while the `newcomers` call `start`. `newcomers` is empty if the rejoin failed.
        """

    def wait_until_ready(self, newcomers: Sequence[int]) -> None:
        """Wait until the joining clusters have their replicas, because another rendezvous would abort the transfer."""

    def update(self, progress: Progress) -> None:
        """Adapt the replicas to the clusters now in the fleet. Call before each attempt at a step or an evaluation.

        If training cannot continue with these clusters, `self.problem` is set to the reason.
        """

    def after_step(self, step: int) -> None:
        """Send and install the replica updates that are due after `step`, counted from 1."""

    def scalars(self, step: int) -> dict[str, float]:
        """Return the metrics to log for `step`. Not collective."""
        return {}

    def close(self) -> None:
        """Stop all background transfers. Not collective."""
