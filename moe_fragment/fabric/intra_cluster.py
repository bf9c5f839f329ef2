"""The ranks of one cluster among themselves, over host memory: what all of them must know or decide alike."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any, TypeVar

import torch
import torch.distributed as dist

from moe_fragment.coordination import FleetError
from moe_fragment.coordination.activity import Activity
from moe_fragment.fabric.transfer import WaitClock

T = TypeVar("T")


class Inside:
    """One rank's side of it; every method is collective over the cluster.

    Args:
        control: host-memory group of all ranks of this cluster, or None for a cluster of one rank.
    """

    def __init__(self, control: dist.ProcessGroup | None) -> None:
        self.control = control
        self.clock = WaitClock()
        self.activity = Activity()

    @contextmanager
    def busy(self, limit_s: float, *, loading: bool = False) -> Iterator[None]:
        """Keep other clusters from timing out during local work, for at most `limit_s` seconds. Not collective.

        With `loading`, the coordinator also tolerates late heartbeats. See `Activity`.
        """
        # Only the first rank knows when the cluster is itself waiting for the coordinator.
        with (
            self.activity.busy(limit_s if self.local_rank == 0 else 0.0),
            self.activity.loading() if loading else nullcontext(),
        ):
            yield

    @property
    def local_rank(self) -> int:
        """This rank's place in its cluster."""
        return dist.get_rank(self.control) if self.control is not None else 0

    @property
    def local_ranks(self) -> int:
        """How many ranks this cluster has."""
        return dist.get_world_size(self.control) if self.control is not None else 1

    def cluster_gather(self, value: Any) -> list[Any]:
        """One picklable value per rank of this cluster, in rank order."""
        if self.control is None:
            return [value]
        values: list[Any] = [None] * self.local_ranks
        dist.all_gather_object(values, value, group=self.control)
        return values

    def cluster_min(self, value: int) -> int:
        """Smallest `value` over the ranks of this cluster."""
        if self.control is None:
            return value
        data = torch.tensor([value], dtype=torch.int64)
        with self.clock.waiting(local=True):
            dist.all_reduce(data, op=dist.ReduceOp.MIN, group=self.control)
        return int(data)

    def cluster_sum(self, values: torch.Tensor) -> torch.Tensor:
        """Sum of a host tensor over the ranks of this cluster, in place."""
        if self.control is not None:
            with self.clock.waiting(local=True):
                dist.all_reduce(values, group=self.control)
        return values

    def share(self, value: T) -> T:
        """The first rank's picklable value, on every rank of this cluster."""
        if self.control is None:
            return value
        box = [value]
        dist.broadcast_object_list(box, src=0, group=self.control)
        return box[0]

    def share_address(self, address: tuple[str, int] | None) -> tuple[str, int] | None:
        """The same for a host and port."""
        return self.share(address)

    def everyone(self, act: Callable[..., None], *arguments: Any) -> None:
        """Run `act` on this rank; when it raises on one rank of the cluster, all of them raise."""
        error: Exception | None = None
        try:
            act(*arguments)
        except Exception as caught:
            error = caught
        heard = next(filter(None, self.cluster_gather(str(error) if error else None)), None)
        if error is None and heard:
            raise FleetError(heard)
        if error is not None:
            raise error
