"""Transfers activations and gradients between the clusters of a cross-cluster pipeline.

The clusters may have different numbers of ranks. A micro-batch's tokens are therefore concatenated in rank order and
split evenly over the rails. Each sending gateway gathers its tokens from the ranks of its cluster. The receiving
gateway scatters them to its own cluster's ranks. If every rank is a gateway, no gather or scatter is needed.

Why this cannot deadlock: every rank has one sending and one receiving thread per adjacent cluster. Each thread handles
the micro-batches in order. A rank posts its sends before it waits, and a gateway keeps receiving however far behind
its ranks are. After a failure, gateways substitute zeros, so every posted intra-cluster operation completes.

Shape symbols in this module: M micro-batches, R local ranks.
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


class _PipelineTransfer(ABC):
    """Base class for sending micro-batches to another cluster of a pipeline, or receiving them.

    Every rank of both clusters must create an instance. Both clusters must specify the same total number of tokens for
    each micro-batch.

    Args:
        peer: index of the other cluster.
        rows_MR: number of tokens, indexed by [micro-batch][local rank].
        row_bytes: size of one token's encoded activation or gradient.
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
            self._on_error(error)

    @abstractmethod
    def _move(self, index: int) -> None:
        """Send or receive this rank's part of micro-batch `index`. Runs on the background thread."""

    def _on_error(self, error: BaseException) -> None:
        self._error = error

    def finish(self) -> None:
        """Wait until this rank has sent or received all micro-batches.

        Errors of the background thread are raised here. A failed link between clusters raises no error; the receiver
        gets zeros instead of the lost data.
        """
        with self._fabric.clock.waiting():
            self._thread.join()
        if self._error is not None:
            raise self._error

    def _row_counts(self, index: int) -> tuple[dict[int, int], dict[int, int]]:
        """Count the tokens of micro-batch `index` that this rank exchanges within its cluster.

        Only gateways talk to other clusters, so they relay the tokens of all ranks.

        Returns:
            Two dicts keyed by local rank. In the first, entry g counts this rank's tokens that go through gateway g.
            In the second, entry r counts rank r's tokens that go through this rank. The second dict is empty unless
            this rank is a gateway.
        """
        gateways, rank = self._fabric.gateways, self._fabric.local_rank
        ranks = dict(enumerate(pairwise([0, *accumulate(self._rows_MR[index])])))
        total = sum(self._rows_MR[index])
        bounds = (total * rail // len(gateways) for rail in range(len(gateways) + 1))
        rails = dict(zip(gateways, pairwise(bounds), strict=True))
        return _overlaps(ranks[rank], rails), _overlaps(rails.get(rank, (0, 0)), ranks)

    def _redistribute(self, rows: torch.Tensor, to: dict[int, int], source: dict[int, int]) -> torch.Tensor:
        """Exchange tokens among the cluster's ranks (all-to-all), and return the received tokens.

        `rows` has one row per token to send. `to[r]` is the number of tokens to send to local rank r, and `source[r]`
        is the number to receive from that rank.
        """
        rank, group = self._fabric.local_rank, self._fabric.control
        parts = dict(zip(to, rows.split([*to.values()]), strict=True)) if to else {}
        received = {
            peer: parts[rank] if peer == rank else self._zeros(count) for peer, count in source.items()
        }
        works = [dist.isend(part, peer, group, self._tag) for peer, part in parts.items() if peer != rank]
        works += [dist.irecv(part, peer, group, self._tag) for peer, part in received.items() if peer != rank]
        for work in works:
            assert work is not None
            work.wait()
        return join([*received.values()]) if received else self._zeros(0)

    def _zeros(self, rows: int) -> torch.Tensor:
        return torch.zeros(rows, self._row_bytes, dtype=torch.uint8)


class PipelineSender(_PipelineTransfer):
    """Sends micro-batches to a neighboring cluster of the pipeline on a background thread."""

    _TAG = 1

    def __init__(self, fabric: Fabric, peer: int, rows_MR: Sequence[Sequence[int]], row_bytes: int) -> None:
        super().__init__(fabric, peer, rows_MR, row_bytes)
        self._queued: dict[int, Future[HostCopy]] = {index: Future() for index in range(len(rows_MR))}
        self._thread.start()

    def send(self, index: int, rows: HostCopy) -> None:
        """Queue this rank's part of micro-batch `index` for sending, without blocking.

        `rows` holds the encoded activations or gradients, as uint8 of shape [tokens, bytes per token].
        """
        self._queued[index].set_result(rows)

    def _move(self, index: int) -> None:
        gateways, ranks = self._row_counts(index)
        local = self._queued[index].result().wait() if gateways else self._zeros(0)
        del self._queued[index]
        data = self._redistribute(local, gateways, ranks).reshape(-1)
        if ranks:
            self._fabric.run_on_rail(lambda rail: rail.send_to(self._peer, index, data, _CHANNEL))


class PipelineReceiver(_PipelineTransfer):
    """Receives micro-batches from a neighboring cluster of the pipeline on a background thread."""

    _TAG = 2

    def __init__(self, fabric: Fabric, peer: int, rows_MR: Sequence[Sequence[int]], row_bytes: int) -> None:
        super().__init__(fabric, peer, rows_MR, row_bytes)
        self._received: dict[int, Future[tuple[torch.Tensor, float]]] = {
            index: Future() for index in range(len(rows_MR))
        }
        self._thread.start()

    def receive(self, index: int) -> torch.Tensor:
        """Wait for this rank's part of micro-batch `index` and return it.

        The result holds the encoded activations or gradients, as uint8 of shape [tokens, bytes per token]. Data lost to
        a link failure is replaced by zeros.
        """
        rows = self._fabric.clock.wait(self._received[index])
        del self._received[index]
        return rows

    def _move(self, index: int) -> None:
        gateways, ranks = self._row_counts(index)
        rows = sum(ranks.values())
        data = None
        if ranks:
            size_bytes = rows * self._row_bytes
            data = self._fabric.run_on_rail(
                lambda rail: rail.receive_from(self._peer, index, size_bytes, _CHANNEL)
            )
        arrived = self._zeros(rows) if data is None else data.view(rows, self._row_bytes)
        self._received[index].set_result((self._redistribute(arrived, ranks, gateways), 0.0))

    def _on_error(self, error: BaseException) -> None:
        super()._on_error(error)
        for future in [*self._received.values()]:
            if not future.done():
                future.set_exception(error)


def _overlaps(span: tuple[int, int], others: dict[int, tuple[int, int]]) -> dict[int, int]:
    """Return the length of the overlap between `span` and each range in `others`, omitting empty overlaps."""
    lengths = {key: min(span[1], high) - max(span[0], low) for key, (low, high) in others.items()}
    return {key: count for key, count in lengths.items() if count > 0}
