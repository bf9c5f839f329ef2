"""Training loop hooks that maintain frozen replicas, which are read-only copies of other clusters' experts."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from moe_fragment.checkpoint.progress import Progress

Report = Callable[[str, str], None]
"""Logs an event, given its kind and message."""


class ReplicaPolicy:
    """Manages a cluster's frozen replicas, which are read-only copies of other clusters' experts.

    This base class keeps no replicas. Methods are collective over the fleet unless noted.
    """

    problem = ""
    """Why training cannot continue with the current clusters, or an empty string. Empty on all clusters or on none."""

    def start(self, progress: Progress, newcomers: Sequence[int]) -> None:
        """Prepare the frozen copies of remote experts before this cluster's first step.

        If this cluster is rejoining a running fleet, `newcomers` lists all clusters that rejoin at this step. Otherwise
        `newcomers` is empty.
        """

    def admit(self, step: int, newcomers: Sequence[int]) -> None:
        """Send expert weights to rejoining clusters, so that they can fill their frozen replicas.

        The clusters that kept running call this method, while the rejoining clusters call `start`. `newcomers` lists
        the rejoining clusters, and is empty if they failed to rejoin.
        """

    def wait_until_ready(self, newcomers: Sequence[int]) -> None:
        """Wait until the joining clusters in `newcomers` have received their expert replicas.

        If training continued earlier, the fleet could reconnect its links and thereby abort the transfer.
        """

    def update(self, progress: Progress) -> None:
        """Adapt the expert replicas to the clusters that are now in the fleet.

        Call this before every training step or evaluation, and again before retrying a failed one. If training cannot
        continue with these clusters, `self.problem` is set to the reason.
        """

    def after_step(self, step: int, *, is_last: bool = False) -> None:
        """Send and install the replica updates that are due after `step`, counted from 1, unless it ends the run."""

    def scalars(self, step: int) -> dict[str, float]:
        """Return the metrics to log for `step`. Not collective."""
        return {}

    def close(self) -> None:
        """Stop all background transfers. Not collective."""
