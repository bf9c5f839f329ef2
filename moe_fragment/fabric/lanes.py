"""Communication between a gateway and the ranks that reach other clusters through it.

A gateway and its ranks are called a lane, and communicate over the cluster's local network. All ranks of a lane must
issue its collectives in the same order. A lane of one rank needs no communication.

With R rails, local rank r uses gateway r mod R. With pipeline parallelism, ranks are numbered stage by stage, and each
stage gets an equal share of the rails. Gateways are then assigned within each stage, so a rail connects ranks that hold
the same layers.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
import torch.distributed as dist


@dataclass(frozen=True)
class LaneLayout:
    """The local ranks that share one rail. The first of `members` is the gateway."""

    rail: int
    members: tuple[int, ...]

    @staticmethod
    def of(local_rank: int, cluster_size: int, rails: int, stages: int = 1) -> LaneLayout:
        """Return the group of ranks (lane) that shares a gateway with `local_rank`."""
        width, stage_rails = cluster_size // stages, rails // stages
        stage, offset = divmod(local_rank, width)
        first, end = stage * width + offset % stage_rails, (stage + 1) * width
        return LaneLayout(stage * stage_rails + offset % stage_rails, tuple(range(first, end, stage_rails)))

    @staticmethod
    def all(cluster_size: int, rails: int, stages: int = 1) -> tuple[LaneLayout, ...]:
        """Return every group of ranks (lane) that shares a gateway in the cluster, in rail order."""
        by_rail = {
            lane.rail: lane
            for lane in (LaneLayout.of(rank, cluster_size, rails, stages) for rank in range(cluster_size))
        }
        return tuple(by_rail[rail] for rail in range(rails))

    @property
    def gateway(self) -> int:
        """The local rank of the gateway, which communicates with other clusters for all ranks in this group."""
        return self.members[0]


class Lane:
    """Gathers and scatters token data between a gateway and the ranks that use it.

    The data is a uint8 tensor of shape [tokens, bytes per token].

    Args:
        group: the gloo process group of these ranks, or None if there is only one rank.
        back: a second group for traffic from the gateway, so that one thread can scatter while another gathers.
    """

    def __init__(
        self,
        layout: LaneLayout,
        local_rank: int,
        group: dist.ProcessGroup | None,
        back: dist.ProcessGroup | None = None,
    ) -> None:
        self.layout = layout
        self.size = len(layout.members)
        self.position = layout.members.index(local_rank)
        self.is_gateway = self.position == 0
        self._group, self._back = group, back or group

    def share(self, total: int, position: int | None = None) -> tuple[int, int]:
        """Split `range(total)` evenly among the ranks that share a gateway.

        Returns the bounds [low, high) of one rank's part. `position` selects the rank by its index among these ranks,
        and defaults to the calling rank.
        """
        position = self.position if position is None else position
        return total * position // self.size, total * (position + 1) // self.size

    def all_gather(self, values: list[int]) -> list[list[int]]:
        """All-gather integer lists of equal length from the ranks that share this gateway, in rank order."""
        if self.size == 1:
            return [values]
        local = torch.tensor(values, dtype=torch.int64)
        gathered = [torch.empty_like(local) for _ in range(self.size)]
        dist.all_gather(gathered, local, group=self._group)
        return [row.tolist() for row in gathered]

    def broadcast(self, values: list[int] | None, length: int) -> list[int]:
        """Broadcast `length` integers from the gateway to all ranks that use it."""
        if self.size == 1:
            assert values is not None
            return values
        data = torch.tensor(values if self.is_gateway else [0] * length, dtype=torch.int64)
        dist.broadcast(data, src=self.layout.members[0], group=self._back)
        return data.tolist()

    def gather(self, rows: torch.Tensor, counts: list[int]) -> list[torch.Tensor]:
        """Gather `rows` on the gateway from all ranks that use it. Return the list there, and [] on other ranks.

        The i-th rank passes uint8 [counts[i], bytes per token].
        """
        if self.size == 1:
            return [rows]
        if not self.is_gateway:
            if rows.numel():
                dist.send(rows.contiguous(), dst=self.layout.members[0], group=self._group)
            return []
        parts = [rows] + [rows.new_empty((count, rows.shape[1])) for count in counts[1:]]
        works = [
            dist.irecv(part, src=member, group=self._group)
            for part, member in zip(parts[1:], self.layout.members[1:], strict=True)
            if part.numel()
        ]
        for work in works:
            assert work is not None
            work.wait()
        return parts

    def scatter(self, parts: list[torch.Tensor], count: int, row_bytes: int) -> torch.Tensor:
        """Scatter `parts` from the gateway, and return this rank's part.

        `parts` has one tensor for each rank that shares the gateway, in rank order. The result is a uint8 tensor of
        shape [count, row_bytes].
        """
        if self.size == 1:
            return parts[0]
        if not self.is_gateway:
            local = torch.empty((count, row_bytes), dtype=torch.uint8)
            if local.numel():
                dist.recv(local, src=self.layout.members[0], group=self._back)
            return local
        for part, member in zip(parts[1:], self.layout.members[1:], strict=True):
            if part.numel():
                dist.send(part.contiguous(), dst=member, group=self._back)
        return parts[0]
