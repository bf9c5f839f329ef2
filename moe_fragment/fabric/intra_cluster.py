"""Small CPU collectives that keep the ranks of one cluster in agreement."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
import torch.distributed as dist

from moe_fragment.coordination import FleetError
from moe_fragment.coordination.activity import Activity
from moe_fragment.coordination.errors import FleetConfigError
from moe_fragment.fabric.transfer import WaitClock


class ClusterGroup:
    """Collectives over `control`, a gloo group of all ranks in this cluster (None for a single rank)."""

    def __init__(self, control: dist.ProcessGroup | None) -> None:
        self.control = control
        self.clock = WaitClock()
        self.activity = Activity()

    @contextmanager
    def busy(self, limit_s: float, *, loading: bool = False) -> Iterator[None]:
        """Return a context manager that keeps other clusters from timing out while this cluster does slow work.

        This call is not collective.

        Args:
            limit_s: the maximum number of seconds for which this cluster is reported as busy.
            loading: whether the work reads a model or checkpoint. Reading can hold the GIL and delay heartbeats, so the
                fleet's coordinator is told to tolerate late heartbeats.
        """
        # Only the first rank knows when the cluster is itself waiting for the coordinator.
        with (
            self.activity.busy(limit_s if self.local_rank == 0 else 0.0),
            self.activity.loading() if loading else nullcontext(),
        ):
            yield

    @property
    def local_rank(self) -> int:
        """This rank's index within its cluster."""
        return dist.get_rank(self.control) if self.control is not None else 0

    @property
    def local_ranks(self) -> int:
        """The number of ranks in this cluster."""
        return dist.get_world_size(self.control) if self.control is not None else 1

    def cluster_gather(self, value: Any) -> list[Any]:
        """All-gather one picklable value from each rank of this cluster, in rank order."""
        if self.control is None:
            return [value]
        values: list[Any] = [None] * self.local_ranks
        dist.all_gather_object(values, value, group=self.control)
        return values

    def cluster_min(self, value: int) -> int:
        """Return the minimum of `value` over the ranks of this cluster."""
        if self.control is None:
            return value
        data = torch.tensor([value], dtype=torch.int64)
        with self.clock.waiting(local=True):
            dist.all_reduce(data, op=dist.ReduceOp.MIN, group=self.control)
        return int(data)

    def cluster_sum(self, values: torch.Tensor) -> torch.Tensor:
        """Sum a CPU tensor in place over the ranks of this cluster."""
        if self.control is not None:
            with self.clock.waiting(local=True):
                dist.all_reduce(values, group=self.control)
        return values

    def cluster_broadcast[T](self, value: T) -> T:
        """Broadcast a picklable value from local rank 0 to all ranks of this cluster."""
        if self.control is None:
            return value
        box = [value]
        dist.broadcast_object_list(box, src=0, group=self.control)
        return box[0]

    def run_on_all_ranks(self, act: Callable[..., None], *arguments: Any) -> None:
        """Call `act(*arguments)` collectively. If it raises on any rank of this cluster, raise on all of them."""
        error: Exception | None = None
        try:
            act(*arguments)
        except Exception as caught:
            error = caught
        # The launcher reports the exit code of whichever rank exits first, so a refusal must keep its type.
        kind = FleetConfigError if isinstance(error, FleetConfigError) else FleetError
        first_error = next(filter(None, self.cluster_gather(kind(str(error)) if error else None)), None)
        if error is not None:
            raise error
        if first_error is not None:
            raise first_error
