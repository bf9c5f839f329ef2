"""Gradient all-reduce across clusters, in every step.

The backend first reduces gradients inside each cluster. Each rail then carries one slice of the flat gradient. Replicas
stay bitwise identical.

Without a codec, the gateways sum exactly. Each of C clusters sends 2 (C - 1) / C times the gradient's size.
A butterfly all-reduce sends log2(C) times the gradient's size instead.

With a codec, each rank encodes its own shard, and the gateways all-gather the payloads. Each rank then decodes its
part of every cluster's payload, and adds these parts in the same order.
The exception is the bf16 codec without error feedback: with three or more clusters, it uses an all-reduce to save
traffic. So does any codec with `requantize`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import torch

from moe_fragment.codecs import Codec, HostCopy, NonFiniteError
from moe_fragment.codecs.chunks import chunks
from moe_fragment.fabric import Transfer
from moe_fragment.fabric.collectives import all_reduce, butterfly
from moe_fragment.sync.buffer_ranges import BufferRanges, squared_norms
from moe_fragment.sync.canonical import clip
from moe_fragment.sync.error_feedback import discard_corrupt_residual, settle_residual
from moe_fragment.sync.merge import DivideBy
from moe_fragment.sync.norms import SquareNorms, square_norm
from moe_fragment.sync.sharded.codec import ChunkReader
from moe_fragment.sync.sharded.compressed_mean import CompressedMean
from moe_fragment.sync.sharded.rail_vector import RailVector
from moe_fragment.sync.sharded.vector import Chunk
from moe_fragment.sync.state import FEEDBACK, Reader, StoredPiece, read_interval, split_interval

_StartCollective = Callable[..., Transfer[Any]]
_Receive = Callable[[Sequence[torch.Tensor]], float]


class GradientSync:
    """Sums gradients across clusters. All methods are collective over the fleet.

    Args:
        vector: the layout of the parameters whose gradients are summed.
        butterfly: compute exact sums by recursive doubling instead of reduce-scatter and all-gather.
        codec: compresses gradients; None or a lossless codec gives exact sums.
        error_feedback: decay factor of the error-feedback residual; None disables error feedback.
        divide_by: how to treat an element that a sparse codec drops on some clusters. `clusters` counts the missing
            values as zero. `contributors` replaces them with the mean of the values that were sent.
        among: indices of the clusters that hold these parameters; None means all.
        requantize: whether three or more clusters sum compressed gradients as in `RequantizedMean`.
    """

    def __init__(
        self,
        vector: RailVector,
        *,
        butterfly: bool = False,
        codec: Codec | None = None,
        error_feedback: float | None = None,
        divide_by: DivideBy = "clusters",
        among: tuple[int, ...] | None = None,
        requantize: bool = False,
    ) -> None:
        self.vector = vector
        self._receive: _Receive | None = None
        """Completes the reduction in flight."""
        self._fabric = vector.fabric
        self.among = among if among is not None else self._fabric.all_clusters
        self._butterfly = butterfly
        self._codec = None if codec is None or codec.lossless else codec
        self._wire_dtype: torch.dtype | None = None
        if self._codec is not None and error_feedback is None and len(self.among) > 2:
            self._wire_dtype = self._codec.cast
        self._divide_by: DivideBy = divide_by
        self._compressed: CompressedMean | None = None
        if self._codec is not None and self._wire_dtype is None:
            self._compressed = CompressedMean(
                vector, self._codec.accelerator, self._codec, error_feedback, requantize=requantize
            )
        self._feedback = None if self._compressed is None else self._compressed.feedback
        self._rail_ranges: list[BufferRanges] = []
        """This rank's part of each rail's slice. Set only if the sum cannot change any gradient."""
        if self._fabric.clusters == 1 and self._codec is None and not any(vector.mirrors):
            owned = vector.shards[self._fabric.local_rank]
            self._rail_ranges = [BufferRanges(clip(owned, low, high - low)) for low, high in vector.intervals]
        self.codec_loss = (0.0, 0.0, 0.0, 0.0)
        """Squared L2 norms of (compression error, codec input, residual, raw gradient) in this rank's last step.

        The last two apply only with error feedback, which carries the residual to the next step.
        """

    def reduce(
        self, flats: Sequence[torch.Tensor], *, seed: int = 0, meanwhile: Callable[[], None] = lambda: None
    ) -> float:
        """Sum this rank's gradient shards across clusters, in place.

        Args:
            flats: this rank's flat gradient buffers, on any device.
            seed: the seed for stochastic rounding.
            meanwhile: work to overlap with the transfer, called once on every rank. It must not touch these shards.

        Returns:
            On a gateway, the squared L2 norm of its slice of the summed gradient. Other ranks return 0.
            The norm is computed in fp64 and is equal on all clusters up to rounding. It is NaN if any cluster's
            gradient was not finite, and undefined if the transfer failed.
        """
        if self._rail_ranges:  # A single cluster needs no copy of its gradients on the host.
            meanwhile()
            return self._sum_for_gateway(squared_norms(flats, *self._rail_ranges))
        if self._compressed is None:
            self.send(self.vector.collect(flats), seed=seed)
        else:
            owned = self._compressed.vector
            self._start_all_gather(partial(owned.read, owned.open(flats)), seed, self._fabric.collective)
        meanwhile()
        return self.receive(flats)

    def send(self, interval: torch.Tensor, *, seed: int = 0, early: bool = False) -> None:
        """Start summing gradients across clusters, without waiting for the result.

        `interval` is this gateway's slice of the flattened gradient. It may be overwritten, and is in use until
        `receive` returns.

        Pass `early=True` while the backward pass is still running. The transfer then runs alongside other cross-cluster
        transfers instead of queuing with them.
        """
        start: _StartCollective = self._fabric.overlapped_collective if early else self._fabric.collective
        if self._compressed is None:
            transfer = self._start_all_reduce(interval, start) if self._fabric.is_gateway else None
            self._receive = partial(self._finish_all_reduce, transfer, interval)
            return
        owned = self._compressed.vector
        gradient = torch.empty(owned.size, dtype=owned.dtype)
        owned.scattering(self.vector.on_gateways(self.vector.intervals)).copy(
            self._fabric.group, [interval], [gradient]
        )
        self._start_all_gather(lambda chunk: gradient[chunk.span], seed, start)

    def send_bucket(self, gradient: torch.Tensor, *, seed: int = 0) -> None:
        """Like `send` with `early=True`, for a flattened `gradient` that every rank holds in full, on any device."""

        def read(chunk: Chunk) -> torch.Tensor:
            return torch.cat([gradient[run.start : run.start + run.size] for run in chunk.runs])

        if self._compressed is None:
            self.send(HostCopy.of(gradient[self.vector.low : self.vector.high]).wait(), early=True)
        else:
            self._start_all_gather(read, seed, self._fabric.overlapped_collective)

    def receive(self, flats: Sequence[torch.Tensor]) -> float:
        """Wait for the gradient all-reduce that `send` started.

        The summed gradients are written to `flats`, this rank's flat gradient buffers. A gateway returns the squared L2
        norm of its slice of the sum. Other ranks return 0.
        """
        assert self._receive is not None, "nothing has been sent"
        receive = self._receive
        self._receive = None
        return receive(flats)

    def _start_all_reduce(self, interval: torch.Tensor, start: _StartCollective) -> Transfer[Any]:
        among = self._fabric.filter_present(self.among)
        if self._butterfly:
            return start(butterfly, interval, "trunk", among)
        if self._wire_dtype is not None:
            error = SquareNorms(1, interval.device)
            for _, chunk in chunks(interval):
                error.add(0, chunk - chunk.to(self._wire_dtype))
            self.codec_loss = error.totals()[0], square_norm(interval), 0.0, 0.0
        return start(all_reduce, interval, "trunk", among, self._wire_dtype)

    def _finish_all_reduce(
        self, transfer: Transfer[Any] | None, interval: torch.Tensor, flats: Sequence[torch.Tensor]
    ) -> float:
        if transfer is not None:
            transfer.wait()  # the fabric records a failure, and makes the step's vote fail
        squared = square_norm(interval) if self._fabric.is_gateway else 0.0
        self.vector.distribute(interval, flats)
        return squared

    def _start_all_gather(self, gradient: ChunkReader, seed: int, start: _StartCollective) -> None:
        assert self._compressed is not None
        fabric = self._fabric
        among = fabric.filter_present(self.among)
        sent = torch.empty(0, dtype=torch.uint8)
        seed = seed * fabric.clusters + fabric.cluster
        if fabric.cluster in among:
            sent = self._compressed.encode(fabric.group, gradient, seed)
        collective = self._compressed.collective(dict.fromkeys(among, 1.0), seed)
        transfer = start(collective, sent) if fabric.is_gateway else None
        self._receive = partial(self._finish_all_gather, transfer, gradient, among)

    def _finish_all_gather(
        self,
        transfer: Transfer[Any] | None,
        gradient: ChunkReader,
        among: Sequence[int],
        flats: Sequence[torch.Tensor],
    ) -> float:
        compressed = self._compressed
        fabric = self._fabric
        assert compressed is not None
        owned = compressed.vector
        decay = 0.0
        raw_square = 0.0
        if self._feedback is not None:  # overlaps with the transfer
            decay = self._feedback.decay
            raw_square = math.fsum(square_norm(gradient(chunk)) for chunk in owned.chunks)
        arrived, payloads = (True, None) if transfer is None else transfer.wait()
        if fabric.cluster_min(int(arrived)) and fabric.cluster in among:
            means = compressed.decode(
                fabric.group, payloads, dict.fromkeys(among, 1.0), gradient, self._divide_by
            )
            sums = ((chunk, mean.mul_(len(among))) for chunk, mean in means)
        else:  # a cluster that takes no part in the sum keeps its gradient
            sums = ((chunk, gradient(chunk).to(owned.device)) for chunk in owned.chunks)
        buffers = owned.open(flats, read=False)
        norms = SquareNorms(len(fabric.gateways), owned.device)
        try:
            for chunk, total in sums:
                norms.add(chunk.rail, total)
                owned.write(buffers, chunk, total)
        except NonFiniteError:
            owned.distribute(torch.tensor(torch.nan).expand(owned.size), flats)
            return math.nan if fabric.is_gateway else 0.0
        owned.flush(buffers)
        error, codec_input, _ = compressed.squares
        self.codec_loss = error, codec_input, decay**2 * error, raw_square
        return self._sum_for_gateway(norms.totals())

    def _sum_for_gateway(self, by_rail: list[float]) -> float:
        """Sum one number per rail over the cluster's ranks. A gateway returns its rail's sum, and other ranks 0."""
        fabric = self._fabric
        squares = fabric.cluster_sum(torch.tensor(by_rail, dtype=torch.float64))
        return float(squares[fabric.lane.layout.rail]) if fabric.is_gateway else 0.0

    def finish_step(self, committed: bool) -> None:
        """Keep or undo this step's change to the error-feedback residual.

        `committed` says whether the step's gradients were applied. If they were not, the previous residual stays in
        use.
        """
        settle_residual(self._feedback, committed)
        if not committed:
            discard_corrupt_residual(self._feedback)

    settle = finish_step

    def state(self) -> Iterator[StoredPiece]:
        """Yield this rank's error-feedback residual for a checkpoint.

        Each item is the part of the residual that belongs to one parameter. Nothing is yielded without error feedback.
        """
        if self._compressed is not None and self._feedback is not None:
            yield from split_interval(self._compressed.vector, FEEDBACK, self._feedback.state)

    def restore(self, read: Reader) -> None:
        """Load the error-feedback residual from a checkpoint written with any rank layout."""
        if self._compressed is not None and self._feedback is not None:
            self._feedback.load(read_interval(self._compressed.vector, FEEDBACK, read))
