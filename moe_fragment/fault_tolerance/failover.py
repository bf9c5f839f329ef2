"""When the others take over the experts of a cluster that does not come back (`fabric.adopt_after`).

What a model's processes hold is settled when they start. So the clusters agree, save and end, and whoever has started
them does so again; see `launch`. That takes about as long as for a cluster that comes back.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path

from moe_fragment.fabric import Fabric
from moe_fragment.fault_tolerance.expert_backup import kept_copy
from moe_fragment.settings.fleet import FleetConfig

_LOOK_S = 60.0
"""How long it takes for another look at whether there is a copy."""


class Adoption:
    """One rank's part in it.

    Args:
        config: says after how long.
        fabric: knows who is lost.
        needed: indices of the clusters that hold something which nobody else has.
        directory: this cluster's run directory, where copies of others' experts may be.
        needs_copy: False if the experts are frozen, so that adopters read them from the pretrained model.
    """

    def __init__(
        self,
        config: FleetConfig,
        fabric: Fabric,
        needed: Sequence[int],
        directory: Path,
        *,
        needs_copy: bool = True,
    ) -> None:
        self._after_s = config.fabric.adopt_after_s
        self._fabric, self._directory = fabric, directory
        self._needed, self._needs_copy = needed, needs_copy
        self._lost_at_s: dict[int, float] = {}
        self._looked_at_s: dict[int, float] = {}
        self._ready: list[str] = []
        """Names of lost clusters whose experts this one could give to the others."""
        fabric.can_adopt = lambda: bool(self._ready)

    def agreed(self) -> Sequence[str]:
        """Clusters whose experts the others take over now; collective over the fleet if there are any."""
        if self._after_s is None:
            return ()
        if self._fabric.local_rank == 0:
            self._look(self._after_s)
        if not self._fabric.adopts:
            return ()
        self._fabric.adopts = False  # the next verdict may be far
        ready = self._fabric.gather("lost for good", self._ready)
        return [name for name in self._fabric.names if any(name in names for names in ready)]

    def _look(self, after_s: float) -> None:
        now_s = time.monotonic()
        lost = [cluster for cluster in self._needed if cluster not in self._fabric.present]
        self._lost_at_s = {cluster: self._lost_at_s.get(cluster, now_s) for cluster in lost}
        self._ready = [name for name in self._ready if self._fabric.names.index(name) in lost]
        for cluster, lost_at_s in self._lost_at_s.items():
            name = self._fabric.names[cluster]
            if (
                name in self._ready
                or now_s - lost_at_s < after_s
                or now_s - self._looked_at_s.get(cluster, -_LOOK_S) < _LOOK_S
            ):
                continue
            self._looked_at_s[cluster] = now_s
            if not self._needs_copy or kept_copy(self._directory, name, gone=True) is not None:
                self._ready.append(name)
