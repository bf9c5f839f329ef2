"""Lets a gateway's background threads read and write sync state that other ranks of the cluster keep.

One relay thread runs on each rank. In each round, these threads all-gather their ranks' requests and serve them in the
same order, so they cannot deadlock. They end together, when no rank has a client thread left.
"""

from __future__ import annotations

import queue
import threading
from collections.abc import Sequence
from concurrent.futures import Future, wait
from dataclasses import dataclass, field

import torch

from moe_fragment.fabric.intra_cluster import ClusterGroup
from moe_fragment.fabric.rails import ExchangeError
from moe_fragment.sync.canonical import FlatRun
from moe_fragment.sync.sharded.vector import ShardedVector

_POLL_S = 0.02
"""How long a gateway without a request delays a round."""
_IDLE, _DONE = -1, -2


@dataclass
class _Request:
    index: int
    start: int
    values: torch.Tensor
    served: Future[None] = field(default_factory=Future)


class StateRelay:
    """Gives background threads access to any range of a cluster's sharded sync state.

    Args:
        group: all ranks of the cluster. No other thread may use it while `serve` runs.
        states: for each vector, its layout and this rank's state buffers.
        write: whether `transfer` writes to the state instead of reading it. Equal on all ranks.
    """

    def __init__(
        self, group: ClusterGroup, states: Sequence[tuple[ShardedVector, list[torch.Tensor]]], *, write: bool
    ) -> None:
        self._group, self._states, self._write = group, states, write
        self._requests: queue.SimpleQueue[_Request] = queue.SimpleQueue()
        self._ended: Future[None] = Future()

    def transfer(self, index: int, start: int, values: torch.Tensor) -> None:
        """Read or write the elements of vector number `index` from `start` on. `values` has one row per state buffer.

        Raises:
            ExchangeError: `serve` ended because a rank exited.
        """
        request = _Request(index, start, values)
        self._requests.put(request)
        wait([request.served, self._ended], return_when="FIRST_COMPLETED")
        if not request.served.done():
            raise ExchangeError("another rank of this cluster stopped responding")

    def serve(self, clients: Sequence[threading.Thread]) -> None:
        """Serve requests until the started threads `clients` have ended on all ranks. Collective over the cluster.

        Raises:
            ExchangeError: communication with another rank failed.
        """
        try:
            while self._serve_round(any(map(threading.Thread.is_alive, clients))):
                pass
        except RuntimeError as error:
            raise ExchangeError(f"cannot exchange sync state within this cluster: {error}") from error
        finally:
            self._ended.set_result(None)

    def _serve_round(self, active: bool) -> bool:
        group, request = self._group, None
        rows = torch.zeros(group.local_ranks, 4, dtype=torch.int64)
        exiting = not threading.main_thread().is_alive()
        try:
            request = self._requests.get(block=active, timeout=_POLL_S)
            row = [request.index, request.start, request.values.shape[1], exiting]
        except queue.Empty:
            row = [_IDLE if active else _DONE, 0, 0, exiting]
        rows[group.local_rank] = torch.tensor(row)
        indices, starts, sizes, exits = group.cluster_sum(rows).T.tolist()
        for index in sorted({*indices} - {_IDLE, _DONE}):
            vector, buffers = self._states[index]
            wanted = [
                [FlatRun(start, size, 0, 0)] if requested == index else []
                for requested, start, size in zip(indices, starts, sizes, strict=True)
            ]
            plan = vector.scattering(wanted) if self._write else vector.gathering(wanted)
            for at, state in enumerate(buffers):
                own = [request.values[at]] if request is not None and request.index == index else []
                plan.copy(group, *((own, [state]) if self._write else ([state], own)))
        if request is not None:
            request.served.set_result(None)
        return {*indices} != {_DONE} and not any(exits)
