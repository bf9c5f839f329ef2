"""The interface through which a rejoining cluster ("newcomer") receives replicated weights while the fleet trains."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from tqdm import tqdm

from moe_fragment.sync.replicas import ReplicaLayout

TRANSFER_FAILED = (
    "catch-up transfers to a rejoining cluster keep failing; check the links with `moe-fragment doctor`"
)
NO_DONOR = "all clusters with a complete trunk were lost during catch-up; restart the run to resume from a checkpoint"


class CatchUp:
    """Hooks that send the current weights to a rejoining cluster while training continues.

    Every cluster's training loop calls these hooks. Only subclasses transfer weights. With this base class, the fleet
    pauses while the rejoining cluster restores a checkpoint from its peers.

    Methods are collective over the fleet unless noted. They raise `FleetError` if no up-to-date cluster is left,
    transfers keep failing, or the received weights fail their checksum.
    """

    is_live = False
    """Whether a cluster can rejoin without pausing the fleet for a checkpoint transfer."""

    def __init__(self, layout: ReplicaLayout) -> None:
        self._layout = layout
        self._fabric = layout.fabric
        self._shards = layout.shards
        self._pending: dict[int, Any] = {}
        """Maps each rejoining cluster's index to the part of the weights that it needs next. Equal on all clusters."""
        self._bar: tqdm | None = None

    def metadata(self) -> Any:
        """Return the training state that a rejoining cluster needs, such as the optimizer's step count.

        The result is JSON-serializable and is passed to `start`. All ranks of this cluster must call this method.
        """

    def start(self, newcomers: Sequence[int], step: int, metadata: Any) -> None:
        """Start bringing rejoining clusters up to date.

        Args:
            newcomers: the indices of the rejoining clusters.
            step: the last step that the fleet completed before they joined.
            metadata: the result of `metadata()` on an up-to-date cluster.
        """

    def begin_step(self, step: int) -> None:
        """Start sending weights to rejoining clusters.

        The transfers overlap with training step `step`. If that step fails and is retried, this method is called again.
        """

    def finish_transfer(self) -> bool:
        """Wait for the weights that `begin_step` has sent to this cluster, if any. Return False if that has failed."""
        return True

    def progress(self) -> Any:
        """Return this cluster's ballot on the catch-up, which travels with the step's vote. Not collective."""

    def record_progress(self, ballots: Mapping[int, Any]) -> None:
        """Act on each cluster's `progress` after a vote that has not failed. Not collective."""

    def after_step(self, step: int, *, synced: bool) -> None:
        """Continue sending weights to rejoining clusters after training step `step`.

        `synced` is True if the training step ended with a DiLoCo outer step.
        """

    def wait_for_donor(self, step: int) -> None:
        """Wait until the peer that sends weights to this cluster has reached `step`.

        Called while this cluster is rejoining the fleet and does not train yet. Collective over the cluster.
        """

    def finish(self, step: int, retries: int) -> None:
        """Finish sending the current weights to all rejoining clusters.

        Called before the final checkpoint. A failed transfer is retried up to `retries` times.
        """

    def before_stop(self, step: int, retries: int) -> None:
        """Like `finish`, before the checkpoint of an interrupted run. A strategy may leave the catch-up unfinished."""

    def _donor(self, cluster: int, group: int) -> int | None:
        """Choose an up-to-date cluster to send weights to the rejoining `cluster`; return None if there is none.

        `group` is the index of the set of replicated parameters to send. The next cluster in ring order that holds them
        is chosen, which spreads the load when several clusters rejoin.
        """
        holders = set(self._fabric.filter_present(self._layout.groups[group].among)) - self._pending.keys()
        return min(holders, key=lambda holder: (holder - cluster) % self._fabric.clusters, default=None)

    def _show_progress(self, received: int, total: int) -> None:
        """Show on rank 0 the share `received / total` of the weights that this rejoining cluster has."""
        if self._fabric.local_rank:
            return
        if self._bar is None:
            self._bar = tqdm(
                desc="catching up",
                total=total,
                bar_format="{l_bar}{bar}| [{elapsed}<{remaining}]",
                dynamic_ncols=True,
            )
        self._bar.update(received - self._bar.n)

    def _publish_pending(self) -> None:
        self._fabric.catching_up = tuple(sorted(self._pending))
        if self._bar is not None and self._fabric.cluster not in self._pending:
            self._bar.close()
