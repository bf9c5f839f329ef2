"""Rows of micro-batches from the ranks of one cluster to those of another, whatever their numbers.

The rows of a micro-batch lie end to end over the ranks that have them, and are cut evenly over the rails. A gateway
collects its part and hands it to the other cluster's gateway of that rail, which deals it out. Where clusters are as
wide as they have rails, nothing moves inside them.

How it does not deadlock: each way out of and into a cluster has a thread on every rank, which goes through the
micro-batches in order. A rank posts what it sends before it waits for anything, and a gateway takes whatever arrives,
however far behind its ranks are. After a failure gateways go on with zeros, so that all that is posted inside a cluster
ends.

Legend: M micro-batches, R local ranks.
"""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from collections.abc import Sequence
from concurrent.futures import Future
from itertools import accumulate, pairwise

import torch
import torch.distributed as dist

from moe_fragment.codecs import HostCopy
from moe_fragment.fabric.fabric import Fabric
from moe_fragment.fabric.routes import join

_CHANNEL = "dispatch"


class _Flow(ABC):
    """One way between two clusters, for one run of micro-batches; made by all ranks of both.

    Args:
        fabric: of this rank.
        peer: index of the other cluster.
        rows_MR: how many rows each rank of this cluster has of each micro-batch; the sums are the same over there.
        row_bytes: of each row.
    """

    _TAG = 0

    def __init__(self, fabric: Fabric, peer: int, rows_MR: Sequence[Sequence[int]], row_bytes: int) -> None:
        self._fabric, self._peer, self._rows_MR, self._row_bytes = fabric, peer, rows_MR, row_bytes
        self._tag = self._TAG + 2 * peer
        self._error: BaseException | None = None
        self._thread = threading.Thread(target=self._run, name="handover", daemon=True)

    def _run(self) -> None:
        try:
            for index in range(len(self._rows_MR)):
                self._move(index)
        except BaseException as error:
            self._broke(error)

    @abstractmethod
    def _move(self, index: int) -> None:
        """One micro-batch."""

    def _broke(self, error: BaseException) -> None:
        self._error = error

    def finish(self) -> None:
        """Wait until all micro-batches are through this rank; only programming errors raise."""
        with self._fabric.clock.waiting():
            self._thread.join()
        if self._error is not None:
            raise self._error

    def _shares(self, index: int) -> tuple[dict[int, int], dict[int, int]]:
        """Rows in common, by local rank: of this rank with each gateway, and of this gateway with each rank."""
        gateways, rank = self._fabric.gateways, self._fabric.local_rank
        ranks = dict(enumerate(pairwise([0, *accumulate(self._rows_MR[index])])))
        total = sum(self._rows_MR[index])
        rails = dict(
            zip(
                gateways,
                pairwise(total * at // len(gateways) for at in range(len(gateways) + 1)),
                strict=True,
            )
        )
        return _common(ranks[rank], rails), _common(rails.get(rank, (0, 0)), ranks)

    def _swap(self, rows: torch.Tensor, to: dict[int, int], source: dict[int, int]) -> torch.Tensor:
        """Deal out rows inside the cluster, and put together those that come."""
        rank, group = self._fabric.local_rank, self._fabric.control
        parts = dict(zip(to, rows.split([*to.values()]), strict=True)) if to else {}
        come = {peer: parts[rank] if peer == rank else self._zeros(count) for peer, count in source.items()}
        works = [dist.isend(part, peer, group, self._tag) for peer, part in parts.items() if peer != rank]
        works += [dist.irecv(part, peer, group, self._tag) for peer, part in come.items() if peer != rank]
        for work in works:
            assert work is not None
            work.wait()
        return join([*come.values()]) if come else self._zeros(0)

    def _zeros(self, rows: int) -> torch.Tensor:
        return torch.zeros(rows, self._row_bytes, dtype=torch.uint8)


class Outflow(_Flow):
    """Rows that leave; see `_Flow`."""

    _TAG = 1

    def __init__(self, fabric: Fabric, peer: int, rows_MR: Sequence[Sequence[int]], row_bytes: int) -> None:
        super().__init__(fabric, peer, rows_MR, row_bytes)
        self._given: dict[int, Future[HostCopy]] = {index: Future() for index in range(len(rows_MR))}
        self._thread.start()

    def give(self, index: int, rows: HostCopy) -> None:
        """This rank's rows of a micro-batch, uint8 [n, row_bytes], if it has any; it does not wait."""
        self._given[index].set_result(rows)

    def _move(self, index: int) -> None:
        gateways, ranks = self._shares(index)
        own = self._given[index].result().wait() if gateways else self._zeros(0)
        del self._given[index]
        data = self._swap(own, gateways, ranks).reshape(-1)
        if ranks:
            self._fabric.over_the_rail(lambda rail: rail.hand(self._peer, index, data, _CHANNEL))


class Inflow(_Flow):
    """Rows that come; see `_Flow`."""

    _TAG = 2

    def __init__(self, fabric: Fabric, peer: int, rows_MR: Sequence[Sequence[int]], row_bytes: int) -> None:
        super().__init__(fabric, peer, rows_MR, row_bytes)
        self._come: dict[int, Future[tuple[torch.Tensor, float]]] = {
            index: Future() for index in range(len(rows_MR))
        }
        self._thread.start()

    def take(self, index: int) -> torch.Tensor:
        """Wait for this rank's rows of a micro-batch, uint8 [n, row_bytes]; zeros after a failure."""
        rows = self._fabric.clock.wait(self._come[index])
        del self._come[index]
        return rows

    def _move(self, index: int) -> None:
        gateways, ranks = self._shares(index)
        rows = sum(ranks.values())
        data = None
        if ranks:
            size_bytes = rows * self._row_bytes
            data = self._fabric.over_the_rail(lambda rail: rail.take(self._peer, index, size_bytes, _CHANNEL))
        arrived = self._zeros(rows) if data is None else data.view(rows, self._row_bytes)
        self._come[index].set_result((self._swap(arrived, ranks, gateways), 0.0))

    def _broke(self, error: BaseException) -> None:
        super()._broke(error)
        for future in [*self._come.values()]:
            if not future.done():
                future.set_exception(error)


def _common(span: tuple[int, int], others: dict[int, tuple[int, int]]) -> dict[int, int]:
    """How much of a span each of the others has, of those that have any."""
    found = {at: min(span[1], high) - max(span[0], low) for at, (low, high) in others.items()}
    return {at: count for at, count in found.items() if count > 0}
