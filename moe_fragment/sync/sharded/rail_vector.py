"""Gathers sharded parameters from a cluster's ranks onto its gateways, and scatters them back.

The parameters are treated as one concatenated vector. Each gateway exchanges one contiguous slice of the vector with
other clusters, however the ranks shard it. Scattering also updates duplicates, such as a tied embedding on the last
pipeline stage. The code calls a slice an "interval" and a duplicate a "mirror".
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cached_property

import torch

from moe_fragment.fabric import Fabric
from moe_fragment.fabric.intra_cluster import ClusterGroup
from moe_fragment.sync.canonical import CanonicalVector, FlatRun, interval, merge
from moe_fragment.sync.sharded.redistribution import Layouts, Redistribution


class RailVector:
    """Moves sharded parameters or gradients between a cluster's ranks and its gateways.

    The tensors are treated as one concatenated vector, and each gateway handles one contiguous slice. Construction,
    `collect` and `distribute` are collective over the cluster.

    Args:
        runs: the ranges of the vector that this rank owns. Each element must have exactly one owner in the cluster.
        mirrors: the ranges that this rank duplicates from another rank, such as a tied embedding.

    Raises:
        ValueError: the ranks' ranges overlap or leave a gap.
    """

    def __init__(
        self,
        fabric: Fabric,
        vector: CanonicalVector,
        runs: Sequence[FlatRun],
        *,
        mirrors: Sequence[FlatRun] = (),
        dtype: torch.dtype = torch.float32,
    ) -> None:
        self.fabric = fabric
        self.vector = vector
        self.dtype = dtype
        layouts: list[tuple[list[FlatRun], list[FlatRun]]] = fabric.cluster_gather(
            (merge(runs), merge(mirrors))
        )
        _check_cover([run for owned, _ in layouts for run in owned], vector.size)
        self.shards: Layouts = [owned for owned, _ in layouts]
        self.mirrors: Layouts = [copied for _, copied in layouts]
        rails = len(fabric.gateways)
        self.intervals = [interval(vector.size, rail, rails) for rail in range(rails)]
        """Bounds of each rail's slice of the vector."""
        self.low, self.high = self.intervals[fabric.lane.layout.rail] if fabric.is_gateway else (0, 0)
        """Bounds of this gateway's slice of the vector; empty on other ranks."""

    def on_gateways(self, bounds: Sequence[tuple[int, int]]) -> Layouts:
        """Return the layout in which the gateway of rail r holds the range `bounds[r]` in a single buffer."""
        layouts: list[list[FlatRun]] = [[] for _ in self.shards]
        for gateway, (low, high) in zip(self.fabric.gateways, bounds, strict=True):
            layouts[gateway].append(FlatRun(low, high - low, 0, 0))
        return layouts

    @cached_property
    def _gather(self) -> Redistribution:
        return Redistribution(
            self.shards, self.on_gateways(self.intervals), self.fabric.local_rank, self.dtype
        )

    @cached_property
    def _scatter(self) -> Redistribution:
        held = [[*owned, *copied] for owned, copied in zip(self.shards, self.mirrors, strict=True)]
        return Redistribution(self.on_gateways(self.intervals), held, self.fabric.local_rank, self.dtype)

    @property
    def size(self) -> int:
        """Number of elements in this gateway's slice of the flattened parameters; 0 on other ranks."""
        return self.high - self.low

    def pieces(self) -> Iterator[tuple[str, int, int, int]]:
        """Yield the parts of parameters that lie in this gateway's slice of the flattened parameters.

        Each is (parameter name, offset in the parameter, number of elements, offset in the slice).
        """
        for name, start in self.vector.starts.items():
            first, last = max(start, self.low), min(start + self.vector.sizes[name], self.high)
            if first < last:
                yield name, first - start, last - first, first - self.low

    def collect(
        self,
        flats: Sequence[torch.Tensor],
        *,
        out: torch.Tensor | None = None,
        group: ClusterGroup | None = None,
    ) -> torch.Tensor:
        """Gather the sharded parameters or gradients onto the cluster's gateways.

        The tensors are treated as one concatenated vector, which is divided among the gateways. Each gateway returns
        its slice as a CPU tensor, which is new unless `out` is given. Other ranks return an empty tensor.

        `flats` are 1-D buffers with this rank's part of the parameters or gradients. They may be on any device. A
        background thread passes its own `group`.
        """
        buffer = torch.empty(self.size, dtype=self.dtype) if out is None else out
        self._gather.copy(group or self.fabric.group, flats, [buffer])
        return buffer

    def distribute(self, interval: torch.Tensor, flats: Sequence[torch.Tensor]) -> None:
        """Scatter `interval`, each gateway's slice of the flattened parameters, into the ranks' buffers, `flats`.

        Ranks that hold a duplicate of a parameter, such as a tied embedding, receive it too.
        """
        self._scatter.copy(self.fabric.group, [interval], flats)


def _check_cover(runs: list[FlatRun], total: int) -> None:
    end = 0
    for run in sorted(runs, key=lambda run: run.start):
        if run.start != end:
            raise ValueError(
                f"the ranks' shards overlap or leave a gap at element {min(run.start, end)} of the flattened "
                "parameters; exactly one rank must hold each element"
            )
        end += run.size
    if end != total:
        raise ValueError(
            f"the ranks' shards hold {end} of {total} elements; they must cover all of the flattened parameters"
        )
