"""Failover: the surviving clusters take over the experts of a cluster that stays away (`fabric.failover_after`).

The expert placement is fixed for the lifetime of a process. The survivors therefore agree on the failover, save and
exit, and their launchers restart them with the new placement. This takes about as long as a rejoin.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path

from moe_fragment.fabric import Fabric
from moe_fragment.fault_tolerance.expert_backup import latest_backup
from moe_fragment.placement import Placement
from moe_fragment.settings.fleet import FleetConfig

_POLL_INTERVAL_S = 60.0
"""The interval in seconds between checks for a lost cluster's expert backup."""


class Failover:
    """Decides when the fleet stops waiting for a lost cluster and takes over its experts.

    Args:
        needed: indices of the clusters to watch. Each holds parameters that no other cluster has.
        directory: this cluster's run directory, which may contain backups of other clusters' experts.
        placement: the placement whose experts a backup must cover; None in a cross-cluster pipeline.
        needs_backup: whether a takeover requires a backup. False for frozen experts, which can be reloaded from the
            pretrained model.
    """

    def __init__(
        self,
        config: FleetConfig,
        fabric: Fabric,
        needed: Sequence[int],
        directory: Path,
        placement: Placement | None,
        *,
        needs_backup: bool = True,
    ) -> None:
        self._after_s = config.fabric.adopt_after_s
        self._fabric, self._directory, self._placement = fabric, directory, placement
        self._needed, self._needs_backup = needed, needs_backup
        self._lost_at_s: dict[int, float] = {}
        self._polled_at_s: dict[int, float] = {}
        self._ready: list[str] = []
        """The names of the lost clusters whose experts this cluster can supply."""
        fabric.can_fail_over = lambda: bool(self._ready)

    def agreed(self) -> Sequence[str]:
        """Return the names of the lost clusters whose experts the surviving clusters must now take over.

        Usually no cluster has requested a takeover, and the result is empty. After a request, the survivors run an
        all-gather here to agree on the names. All ranks must therefore call this method.
        """
        if self._after_s is None:
            return ()
        if self._fabric.local_rank == 0:
            self._poll(self._after_s)
        if not self._fabric.failover_requested:
            return ()
        self._fabric.failover_requested = (
            False  # the next commit vote, which refreshes this flag, may be far off
        )
        ready = self._fabric.gather("lost for good", self._ready)
        return [name for name in self._fabric.names if any(name in names for names in ready)]

    def _poll(self, after_s: float) -> None:
        now_s = time.monotonic()
        lost = [cluster for cluster in self._needed if cluster not in self._fabric.present]
        self._lost_at_s = {cluster: self._lost_at_s.get(cluster, now_s) for cluster in lost}
        self._ready = [name for name in self._ready if self._fabric.names.index(name) in lost]
        for cluster, lost_at_s in self._lost_at_s.items():
            name = self._fabric.names[cluster]
            if (
                name in self._ready
                or now_s - lost_at_s < after_s
                or now_s - self._polled_at_s.get(cluster, -_POLL_INTERVAL_S) < _POLL_INTERVAL_S
            ):
                continue
            self._polled_at_s[cluster] = now_s
            if not self._needs_backup or latest_backup(
                self._directory, name, gone=True, covering=self._placement
            ):
                self._ready.append(name)
