"""Gradient all-reduce across clusters, in every step.

The backend first reduces gradients inside each cluster. Each gateway then sums its slice of the flat gradient over its
rail and scatters the result to the cluster's ranks. Replicas stay bitwise identical.

Without a codec the sum is exact. With C clusters, each cluster sends 2 (C - 1) / C times the gradient's size.
A butterfly all-reduce sends log2(C) times the gradient's size instead.

With a codec, the encoded slices are all-gathered. Every cluster decodes and adds them in the same order.
The exception is the bf16 codec without error feedback: with three or more clusters, it uses an all-reduce to save
traffic.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch

from moe_fragment.codecs import Codec, ErrorFeedback, NonFiniteError
from moe_fragment.codecs.chunks import chunks
from moe_fragment.fabric import Transfer
from moe_fragment.fabric.collectives import all_gather, all_reduce, butterfly
from moe_fragment.sync.error_feedback import EncodedUpdate, settle_residual
from moe_fragment.sync.merge import DivideBy, decoded_mean
from moe_fragment.sync.norms import SquareNorms, square_norm
from moe_fragment.sync.rail_vector import RailVector
from moe_fragment.sync.state import FEEDBACK, Reader, StoredPiece, read_interval, split_interval

_StartCollective = Callable[..., Transfer[Any]]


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
    ) -> None:
        self.vector = vector
        self._wait: Callable[[], torch.Tensor] | None = None
        """Waits for the reduction in flight and returns this gateway's slice of the sum."""
        self._fabric = vector.fabric
        self.among = among if among is not None else self._fabric.all_clusters
        self._butterfly = butterfly
        self._codec = None if codec is None or codec.lossless else codec
        self._wire_dtype: torch.dtype | None = None
        if self._codec is not None and error_feedback is None and len(self.among) > 2:
            self._wire_dtype = self._codec.cast
        self._divide_by: DivideBy = divide_by
        self._feedback: ErrorFeedback | None = None
        if self._codec is not None and error_feedback is not None and self._fabric.is_gateway:
            self._feedback = ErrorFeedback(vector.size, error_feedback, torch.device("cpu"))
        self.codec_loss = (0.0, 0.0, 0.0, 0.0)
        """Squared L2 norms of (compression error, codec input, residual, raw gradient) in this gateway's last step.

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
            The norm is computed in fp64 and is equal on all clusters. It is NaN if any cluster's gradient was not
            finite, and undefined if the transfer failed.
        """
        self.send(self.vector.collect(flats), seed=seed)
        meanwhile()
        return self.receive(flats)

    def send(self, interval: torch.Tensor, *, seed: int = 0, early: bool = False) -> None:
        """Start summing gradients across clusters, without waiting for the result.

        `interval` is this gateway's slice of the flattened gradient. It is overwritten, and is in use until `receive`
        returns.

        Pass `early=True` while the backward pass is still running. The transfer then runs alongside other cross-cluster
        transfers instead of queuing with them.
        """
        start: _StartCollective = self._fabric.overlapped_collective if early else self._fabric.collective
        if not self._fabric.is_gateway:
            self._wait = lambda: interval
        elif self._codec is None or self._wire_dtype is not None:
            self._wait = self._start_all_reduce(interval, start)
        else:
            self._wait = self._start_all_gather(interval, seed, start)

    def receive(self, flats: Sequence[torch.Tensor]) -> float:
        """Wait for the gradient all-reduce that `send` started.

        The summed gradients are written to `flats`, this rank's flat gradient buffers. A gateway returns the squared L2
        norm of its slice of the sum. Other ranks return 0.
        """
        assert self._wait is not None, "nothing has been sent"
        interval, self._wait = self._wait(), None
        squared = square_norm(interval) if self._fabric.is_gateway else 0.0
        self.vector.distribute(interval, flats)
        return squared

    def _start_all_reduce(
        self, interval: torch.Tensor, start: _StartCollective
    ) -> Callable[[], torch.Tensor]:
        among = self._fabric.filter_present(self.among)
        if self._butterfly:
            transfer = start(butterfly, interval, "trunk", among)
        else:
            if self._wire_dtype is not None:
                error = SquareNorms(1, interval.device)
                for _, chunk in chunks(interval):
                    error.add(0, chunk - chunk.to(self._wire_dtype))
                self.codec_loss = error.totals()[0], square_norm(interval), 0.0, 0.0
            transfer = start(all_reduce, interval, "trunk", among, self._wire_dtype)

        def wait() -> torch.Tensor:
            transfer.wait()
            return interval

        return wait

    def _start_all_gather(
        self, interval: torch.Tensor, seed: int, start: _StartCollective
    ) -> Callable[[], torch.Tensor]:
        codec, fabric = self._codec, self._fabric
        assert codec is not None
        seed = seed * fabric.clusters + fabric.cluster
        among = fabric.filter_present(self.among)
        # A cluster that takes no part in the sum keeps its gradient.
        work = interval.to(torch.float32, copy=fabric.cluster not in among)
        own = None
        # An empty payload tells the peers that the gradient is not finite.
        with contextlib.suppress(NonFiniteError):
            own = EncodedUpdate(codec, work, self._feedback, seed)
        sent = torch.empty(0, dtype=torch.uint8) if own is None else own.payload
        transfer = start(all_gather, sent, "trunk", among)
        if own is not None:  # overlaps with the transfer
            decay, square = (
                (0.0, 0.0) if self._feedback is None else (self._feedback.decay, square_norm(interval))
            )
            error, codec_input, _ = own.decode()
            self.codec_loss = error, codec_input, decay**2 * error, square

        def wait() -> torch.Tensor:
            ok, payloads = transfer.wait()
            if not ok or not interval.numel() or fabric.cluster not in among:
                return interval
            contributions = {cluster: payloads[cluster] for cluster in among}
            if any(not payload.numel() for payload in contributions.values()):
                return interval.fill_(torch.nan)
            contributions[fabric.cluster] = own
            weights = dict.fromkeys(among, 1.0)
            decoded_mean(codec, contributions, weights, len(work), self._divide_by, out=work)
            return work.mul_(len(among))

        return wait

    def finish_step(self, committed: bool) -> None:
        """Keep or undo this step's change to the error-feedback residual.

        `committed` says whether the step's gradients were applied. If they were not, the previous residual stays in
        use.
        """
        settle_residual(self._feedback, committed)

    settle = finish_step

    def state(self) -> Iterator[StoredPiece]:
        """Yield this gateway's error-feedback residual for a checkpoint.

        Each item is the part of the residual that belongs to one parameter. Nothing is yielded without error feedback.
        """
        if self._feedback is not None:
            yield from split_interval(self.vector, FEEDBACK, self._feedback.state)

    def restore(self, read: Reader) -> None:
        """Load the error-feedback residual from a checkpoint written with any rank layout."""
        if self._feedback is not None:
            self._feedback.load(read_interval(self.vector, FEEDBACK, read))
