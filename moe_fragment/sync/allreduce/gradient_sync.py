"""Gradient all-reduce across clusters, in every step.

The backend first reduces gradients inside each cluster. Each rail then carries one slice of the flat gradient. Replicas
stay bitwise identical.

Without a codec, the gateways sum exactly. Each of C clusters sends 2 (C - 1) / C times the gradient's size.
A butterfly all-reduce sends log2(C) times the gradient's size instead.

With a codec, each rank encodes its own shard on its device, and the gateways all-gather the payloads. Each rank then
decodes its part of every cluster's payload, and adds these parts in the same order. With `requantize`, three or more
clusters save traffic by a reduce-scatter and an all-gather. So does the bf16 codec without error feedback.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import torch

from moe_fragment.codecs import Codec, NonFiniteError
from moe_fragment.fabric import Transfer
from moe_fragment.fabric.collectives import Among, all_reduce, butterfly
from moe_fragment.fabric.intra_cluster import ClusterGroup
from moe_fragment.sync.allreduce.compressed_sum import CompressedSum
from moe_fragment.sync.buffer_ranges import BufferRanges, squared_norms
from moe_fragment.sync.canonical import clip
from moe_fragment.sync.error_feedback import discard_corrupt_residual, settle_residual
from moe_fragment.sync.merge import DivideBy
from moe_fragment.sync.norms import square_sum
from moe_fragment.sync.sharded.codec import ChunkReader
from moe_fragment.sync.sharded.device import HostBuffers
from moe_fragment.sync.sharded.payloads import splice_block
from moe_fragment.sync.sharded.rail_vector import RailVector
from moe_fragment.sync.sharded.redistribution import view_of
from moe_fragment.sync.state import FEEDBACK, Reader, StoredPiece, read_interval, split_interval

_StartCollective = Callable[..., Transfer[tuple[bool, Any]]]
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
        self._transfer: Transfer[tuple[bool, Any]] | None = None
        """This gateway's transfer in flight, which uses the reused buffers."""
        self._fabric = vector.fabric
        self.among = among if among is not None else self._fabric.all_clusters
        self._butterfly = butterfly
        self._codec = None if codec is None or codec.lossless else codec
        self._buffers = HostBuffers(torch.device("cpu"), reuse=True)
        self._divide_by: DivideBy = divide_by
        self._compressed: CompressedSum | None = None
        if self._codec is not None:
            is_bf16 = self._codec.cast is not None and splice_block(self._codec) is not None
            requantize |= is_bf16 and error_feedback is None
            self._compressed = CompressedSum(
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
            The norm is equal on all clusters up to rounding. It is NaN if any cluster's
            gradient was not finite, and undefined if the transfer failed.
        """
        if self._rail_ranges:  # A single cluster needs no copy of its gradients on the host.
            meanwhile()
            return self._sum_for_gateway(squared_norms(flats, *self._rail_ranges))
        self.start(flats, seed=seed)
        meanwhile()
        return self.receive(flats)

    def start(
        self,
        flats: Sequence[torch.Tensor],
        *,
        seed: int = 0,
        overlapped: bool = False,
        group: ClusterGroup | None = None,
    ) -> None:
        """Start summing the gradients in `flats`, which are in use until `receive` returns.

        Args:
            overlapped: whether the backward pass is still running. The transfer then runs beside those of the tokens.
            group: the collectives within the cluster, if this is called from a background thread.
        """
        self._wait_for_transfer()  # of a step that was aborted
        fabric = self._fabric
        group = group or fabric.group
        among = fabric.filter_present(self.among)
        start: _StartCollective = fabric.overlapped_collective if overlapped else fabric.collective
        if self._compressed is None:
            self._start_all_reduce(flats, among, start, group)
        else:
            self._start_compressed(flats, among, start, group, seed * fabric.clusters + fabric.cluster)

    def send(self, interval: torch.Tensor, *, seed: int = 0, early: bool = False) -> None:
        """Like `start`, for gateways that hold their slices of the flattened gradient in `interval`."""
        flats = self._empty_flats(interval.device)
        self.vector.distribute(interval, flats)
        self.start(flats, seed=seed, overlapped=early)

    def send_bucket(self, gradient: torch.Tensor, *, seed: int = 0) -> None:
        """Like `start` with `overlapped=True`, for a flattened `gradient` that every rank holds in full."""
        flats = self._empty_flats(gradient.device)
        for run in self.vector.shards[self._fabric.local_rank]:
            view_of(run, flats).copy_(gradient[run.start : run.start + run.size])
        self.start(flats, seed=seed, overlapped=True)

    def _empty_flats(self, device: torch.device) -> list[torch.Tensor]:
        rank = self._fabric.local_rank
        ends: Counter[int] = Counter()
        for run in (*self.vector.shards[rank], *self.vector.mirrors[rank]):
            ends[run.flat] = max(ends[run.flat], run.position + run.size)
        sizes = [ends[flat] for flat in range(max(ends, default=-1) + 1)]
        return [torch.empty(size, dtype=self.vector.dtype, device=device) for size in sizes]

    def receive(self, flats: Sequence[torch.Tensor]) -> float:
        """Wait for the sum that was started last, and write it to `flats`. Returns what `reduce` does."""
        assert self._receive is not None, "nothing has been sent"
        receive = self._receive
        self._receive = None
        return receive(flats)

    def _start_all_reduce(
        self, flats: Sequence[torch.Tensor], among: Among, start: _StartCollective, group: ClusterGroup
    ) -> None:
        vector = self.vector
        interval = self._buffers.get("interval", vector.size * vector.dtype.itemsize).view(vector.dtype)
        vector.collect(flats, out=interval, group=group)
        if self._fabric.is_gateway and self._butterfly:
            self._transfer = start(butterfly, interval, "trunk", among)
        elif self._fabric.is_gateway:
            self._transfer = start(all_reduce, interval, "trunk", among, self._buffers.allocator("inbox"))
        self._receive = partial(self._finish_all_reduce, interval)

    def _wait_for_transfer(self) -> tuple[bool, Any]:
        """Return whether the transfer has succeeded, and its result. The fabric makes the vote fail if it has not."""
        transfer = self._transfer
        self._transfer = None
        return (True, None) if transfer is None else transfer.wait()

    def _finish_all_reduce(self, interval: torch.Tensor, flats: Sequence[torch.Tensor]) -> float:
        self._wait_for_transfer()
        squared = float(square_sum([interval], interval.device)) if self._fabric.is_gateway else 0.0
        self.vector.distribute(interval, flats)
        return squared

    def _start_compressed(
        self,
        flats: Sequence[torch.Tensor],
        among: Among,
        start: _StartCollective,
        group: ClusterGroup,
        seed: int,
    ) -> None:
        assert self._compressed is not None
        owned = self._compressed.vector
        gradient = partial(owned.read, owned.open(flats, group=group))
        sent = torch.empty(0, dtype=torch.uint8)
        if self._fabric.cluster in among:
            sent = self._compressed.encode(group, gradient, seed)
        collective = self._compressed.collective(dict.fromkeys(among, 1.0), seed)
        if self._fabric.is_gateway:
            self._transfer = start(collective, sent)
        self._receive = partial(self._finish_compressed, gradient, among)

    def _finish_compressed(self, gradient: ChunkReader, among: Among, flats: Sequence[torch.Tensor]) -> float:
        compressed = self._compressed
        fabric = self._fabric
        assert compressed is not None
        owned = compressed.vector
        decay = 0.0
        raw_square = 0.0
        if self._feedback is not None:  # overlaps with the transfer
            decay = self._feedback.decay
            raw_square = float(sum(square_sum([gradient(chunk)], owned.device) for chunk in owned.chunks))
        arrived, payloads = self._wait_for_transfer()
        if fabric.cluster_min(int(arrived)) and fabric.cluster in among:
            sums = compressed.decode_sum(fabric.group, payloads, among, gradient, self._divide_by)
        else:  # a cluster that takes no part in the sum keeps its gradient
            sums = ((chunk, gradient(chunk).to(owned.device)) for chunk in owned.chunks)
        buffers = owned.open(flats, read=False)
        by_rail = torch.zeros(len(fabric.gateways), dtype=torch.float64, device=owned.device)
        try:
            for chunk, total in sums:
                by_rail[chunk.rail].add_(square_sum([total], owned.device))
                owned.write(buffers, chunk, total)
        except NonFiniteError:
            owned.distribute(torch.tensor(torch.nan).expand(owned.size), flats)
            return math.nan if fabric.is_gateway else 0.0
        owned.flush(buffers)
        error, codec_input, _ = compressed.squares
        self.codec_loss = error, codec_input, decay**2 * error, raw_square
        return self._sum_for_gateway(by_rail.tolist())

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
