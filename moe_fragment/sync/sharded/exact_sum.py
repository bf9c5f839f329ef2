"""Sums uncompressed sync state across clusters. A long vector passes through the gateways in several windows."""

from __future__ import annotations

from collections.abc import Callable

import torch

from moe_fragment.fabric.intra_cluster import ClusterGroup
from moe_fragment.settings.sync import all_reduce_windows
from moe_fragment.sync.canonical import interval
from moe_fragment.sync.sharded.vector import ShardedVector


class ExactSum:
    """Passes the ranks' state buffers through an all-reduce between the gateways.

    `everywhere` says whether all clusters hold these parameters.
    """

    def __init__(self, vector: ShardedVector, *, everywhere: bool) -> None:
        self.vector, rails = vector, vector.rails
        # A cluster without these parameters does not know their size, but must count the same number of exchanges.
        count = all_reduce_windows(rails.vector.size // len(rails.intervals)) if everywhere else 1
        self._windows = []
        for window in range(count):
            bounds = [(low, *interval(high - low, window, count)) for low, high in rails.intervals]
            gateways = rails.on_gateways([(low + start, low + end) for low, start, end in bounds])
            span = slice(*interval(rails.size, window, count))
            self._windows.append((span, vector.gathering(gateways), vector.scattering(gateways)))

    def reduce(
        self, group: ClusterGroup, state: torch.Tensor, all_reduce: Callable[[torch.Tensor], bool]
    ) -> bool:
        """Sum `state` in place, and return whether all transfers succeeded. Collective over the fleet.

        `group` holds all ranks of the cluster. They call `all_reduce` together, which must sum each gateway's tensor in
        place and return whether it succeeded.
        """
        arrived = True
        for (
            span,
            gather,
            scatter,
        ) in self._windows:  # also after a failure, or peers would wait on the intact rails
            if group.local_ranks == 1:
                arrived &= all_reduce(state[span])
                continue
            window = state.new_empty(span.stop - span.start)
            gather.copy(group, [state], [window])
            arrived &= all_reduce(window)
            scatter.copy(group, [window], [state])
        return arrived
