"""The interface between the training loop and the strategies that synchronize replicated parameters."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Protocol

import torch

from moe_fragment.sync.replicas import ReplicaLayout
from moe_fragment.sync.report import SyncReport
from moe_fragment.sync.sharded.rail_vector import RailVector
from moe_fragment.sync.state import Reader, StoredPiece

Contains = Callable[[str, str], bool]
"""Returns whether a checkpoint has a tensor with the given kind and parameter name."""
ReportHook = Callable[[Sequence[SyncReport]], None]


class SyncStrategy(Protocol):
    """Keeps the trunk and the replicated experts in sync across clusters.

    A training step calls these methods in order:

    1. `reduce` synchronizes the gradients. The clusters then vote on whether to apply the step.
    2. `finish_step` receives the result of the vote.
    3. `mark_unsynced` and `after_step` follow unless the step failed and must be retried. `after_step` runs any outer
       steps that are due.

    The default implementations send nothing between clusters. Methods are collective over the fleet unless noted.
    """

    layout: ReplicaLayout
    reduces_gradients: bool = False
    """Whether gradients are summed across clusters in every step, so that replicas are always equal."""
    buckets: Sequence[RailVector] = ()
    """The gradient buckets that the back end must pass to `send_bucket` during the last backward, in order."""

    @property
    def in_flight(self) -> bool:
        """Whether an overlapped outer step is in progress, during which no cluster may join. Not collective."""
        return False

    @property
    def ended(self) -> bool:
        """Whether the clusters have finished synchronizing their weights at the end of training.

        Always True for strategies that need no final synchronization. Not collective.
        """
        return True

    def start(self, step: int) -> None:
        """Prepare to train from `step`, after loading a checkpoint or after a cluster joins or leaves."""
        return

    def barrier(self, step: int, *, last: bool) -> bool:
        """Wait until all clusters reach `step`.

        Returns False if a cluster joined or left first. Pass `last=True` at the end of training, to announce that this
        cluster will send no more updates.
        """
        return True

    def send_bucket(self, index: int, gradient: torch.Tensor, step: int) -> None:
        """Start summing gradient bucket `index` across clusters, without waiting for them.

        `gradient` is the whole bucket, summed over this cluster's ranks. It is in use until a later call to `reduce`,
        which waits for the result. Collective over the cluster.
        """
        return

    def reduce(self, flats: Sequence[torch.Tensor], *, step: int, overlap: Callable[[], None]) -> float:
        """Synchronize this rank's gradients across clusters, in place.

        `flats` holds the flattened gradient buffers. `overlap` is a callback that finishes computing the expert
        gradients. It may run while the trunk gradients are being transferred.

        Returns:
            The squared L2 norm of this gateway's slice of the all-reduced trunk gradient.
            The result is 0 if this rank did not all-reduce any trunk gradients across clusters.
        """
        self.layout.align_tied_gradients(flats)
        overlap()
        return 0.0

    def finish_step(self, committed: bool) -> None:
        """Keep or discard the changes that `reduce` made to this strategy's state.

        `committed` is True if the clusters agreed to apply the training step. Not collective.
        """
        return

    def cancel_in_flight(self) -> None:
        """Drop the outer step in flight if the next one can send its update instead."""
        return

    def request_full_sync(self) -> None:
        """Ask that the next outer step does not overlap with training, and so merges all steps. Not collective."""
        return

    def mark_unsynced(self) -> None:
        """Record that a step has been trained, so that an earlier final sync no longer counts. Not collective.

        `after_step(last=True)` cannot tell such a step from a retry, which skips what is already synced.
        """
        return

    def after_step(
        self,
        step: int,
        tokens: float,
        *,
        consumed: int | None = None,
        last: bool = False,
        on_reports: ReportHook = lambda _: None,
    ) -> list[SyncReport]:
        """Run the outer steps that are due after training step `step`, and return a report for each.

        Training steps are numbered from 1.

        Args:
            tokens: the cluster's number of loss tokens in this step.
            consumed: the cluster's data position after its last applied step.
            last: training has ended, so synchronize all remaining updates.
            on_reports: receives the reports of the completed outer steps, even if a later one raises.
        """
        reports: list[SyncReport] = []
        try:
            reports.extend(self._outer_steps(step, tokens, consumed, last))
        finally:
            on_reports(reports)
        return reports

    def _outer_steps(
        self, step: int, tokens: float, consumed: int | None, last: bool
    ) -> Iterator[SyncReport]:
        return iter(())

    def close(self) -> None:
        """End any background work that would outlast training. Not collective."""
        return

    def codec_loss(self) -> tuple[float, ...]:
        """Return statistics on the error that gradient compression caused in the last step.

        The result holds the squared L2 norms of four vectors: the compression error, the codec's input, the
        error-feedback residual and the raw gradient. Not collective.
        """
        return (0.0, 0.0, 0.0, 0.0)

    def merged_positions_by_part(self) -> list[list[int]]:
        """Return, for each fragment and cluster, the latest `consumed` whose update is in the global weights.

        Only asynchronous strategies track these positions. Not collective.
        """
        return []

    def discard_local_progress(self) -> None:
        """Return to the global weights after `start`. Only for asynchronous strategies. Collective over the cluster."""
        return

    def fingerprint(self) -> dict[str, Any]:
        """Return a summary of this strategy's state, such as a hash of the global weights.

        The clusters compare their summaries at startup to check that they are in sync. Collective over the cluster.
        """
        return {}

    def state_dict(self) -> dict[str, Any]:
        """Return the JSON-serializable state for a checkpoint's manifest. Collective over the cluster."""
        # The format has one key each for DiLoCo, gossip and asynchronous sync; a strategy fills only its own.
        return {"rounds": [], "again": [], "pushed": None, "ended": self.ended}

    def state_tensors(self) -> Iterator[StoredPiece]:
        """Yield the tensors that this rank saves in a checkpoint, such as outer momentum.

        Call `state_dict` first, because some strategies take a snapshot of their tensors in that call. Not collective.
        """
        return iter(())

    def load_state_dict(self, state: Mapping[str, Any], read: Reader, contains: Contains) -> None:
        """Restore this strategy's state from a checkpoint. Not collective.

        `state` is the saved result of `state_dict`. `read` reads a slice of a saved tensor, and `contains` tests
        whether a tensor was saved. The checkpoint may have been sharded over ranks differently.

        Raises:
            ValueError: the checkpoint was written with another kind of strategy or number of fragments.
        """
        ...
