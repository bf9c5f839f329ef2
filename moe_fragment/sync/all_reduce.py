"""Gradient strategies: the trunk's gradient is summed over all clusters in every step.

DeepSpeed has already reduced the gradient inside each cluster and left every rank with the runs it owns. Each gateway
takes its interval over its rail, and the sums go back. Without a codec the sum is exact: a hierarchical all-reduce (2
(C - 1) / C of the vector leaves each cluster) or a butterfly (log2 C of it). With one, every cluster sends its encoded
interval to all others, and all decode and add the same bytes in the same order; but bf16 among three or more is reduced
like exact sums, as C - 1 encoded vectors would be more than that. Trunk copies stay equal to the bit.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch

from moe_fragment.codecs import Codec, ErrorFeedback, PoisonedError
from moe_fragment.fabric import Transfer
from moe_fragment.fabric.collectives import all_gather, all_reduce, butterfly
from moe_fragment.sync.error_feedback import loss_of, settle
from moe_fragment.sync.merge import DivideBy, decoded_mean
from moe_fragment.sync.norms import square_norm
from moe_fragment.sync.rail_vector import RailVector
from moe_fragment.sync.state import FEEDBACK, Reader, StoredPiece, pieces_of, read_interval

_Start = Callable[..., Transfer[Any]]
"""Starts a collective."""


class GradientSync:
    """Sums a canonical vector over all clusters; every method is collective over the fleet.

    Args:
        vector: the trunk.
        butterfly: by recursive doubling instead of reduce-scatter and all-gather; for exact sums.
        codec: how contributions look on the wire; None or a lossless one for exact sums.
        error_feedback: decay of what a codec lost last time, None for none.
        divide_by: what a sparse sum stands for, see `decoded_mean`.
        among: indices of the clusters that hold copies; None for all.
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
        self._arrive: Callable[[], torch.Tensor] | None = None
        """Waits for what has been sent, and gives the interval of the sum."""
        self._fabric = vector.fabric
        self.among = among if among is not None else self._fabric.everybody
        self._butterfly = butterfly
        self._codec = None if codec is None or codec.lossless else codec
        self._wire: torch.dtype | None = None
        if self._codec is not None and error_feedback is None and len(self.among) > 2:
            self._wire = self._codec.cast
        self._divide_by: DivideBy = divide_by
        self._feedback: ErrorFeedback | None = None
        if self._codec is not None and error_feedback is not None and self._fabric.is_gateway:
            self._feedback = ErrorFeedback(vector.size, error_feedback, torch.device("cpu"))
        self.codec_loss = (0.0, 0.0, 0.0, 0.0)
        """What the last step on this gateway lost: squared L2 norms of what the codec lost and of what it was given;
        with error feedback also of what that adds to the next step, and of this step's gradient."""

    def reduce(
        self, flats: Sequence[torch.Tensor], *, seed: int = 0, meanwhile: Callable[[], None] = lambda: None
    ) -> float:
        """Sum this rank's runs over the clusters, in place.

        Args:
            flats: 1-D buffers the runs point into, any device.
            seed: of stochastic rounding.
            meanwhile: called once on every rank while the vector travels; it leaves these runs alone.

        Returns:
            the squared L2 norm of the summed interval on gateways (in fp64, the same on every cluster), else 0; not a
            number when a cluster's contribution was not finite. After a failed exchange it means nothing.
        """
        self.send(self.vector.collect(flats), seed=seed)
        meanwhile()
        return self.receive(flats)

    def send(self, interval: torch.Tensor, *, seed: int = 0, early: bool = False) -> None:
        """The first half of `reduce`, from this gateway's interval of the cluster's sum, which is lent until `receive`.

        `early`: beside whatever else the step sends; see `Fabric.beside`.
        """
        start: _Start = self._fabric.beside if early else self._fabric.collective
        if not self._fabric.is_gateway:
            self._arrive = lambda: interval
        elif self._codec is None or self._wire is not None:
            self._arrive = self._summed(interval, start)
        else:
            self._arrive = self._encoded(interval, seed, start)

    def receive(self, flats: Sequence[torch.Tensor]) -> float:
        """The second half."""
        assert self._arrive is not None, "nothing has been sent"
        interval, self._arrive = self._arrive(), None
        squared = square_norm(interval) if self._fabric.is_gateway else 0.0
        self.vector.distribute(interval, flats)
        return squared

    def _summed(self, interval: torch.Tensor, start: _Start) -> Callable[[], torch.Tensor]:
        among = self._fabric.here(self.among)
        if self._butterfly:
            transfer = start(butterfly, interval, "trunk", among)
        else:
            if self._wire is not None:
                lost = interval - interval.to(self._wire)
                self.codec_loss = square_norm(lost), square_norm(interval), 0.0, 0.0
            transfer = start(all_reduce, interval, "trunk", among, self._wire)

        def arrive() -> torch.Tensor:
            transfer.wait()
            return interval

        return arrive

    def _encoded(self, interval: torch.Tensor, seed: int, start: _Start) -> Callable[[], torch.Tensor]:
        codec, fabric = self._codec, self._fabric
        assert codec is not None
        seed = seed * fabric.clusters + fabric.cluster
        payload = None
        with contextlib.suppress(PoisonedError):  # the others learn it from an empty payload
            if self._feedback is not None:
                payload = self._feedback.encode(codec, interval, seed=seed)
            else:
                payload = codec.encode(interval, seed=seed)
        sent = torch.empty(0, dtype=torch.uint8) if payload is None else payload
        among = fabric.here(self.among)
        transfer = start(all_gather, sent, "trunk", among)
        if payload is not None:
            self.codec_loss = self._lost(codec, payload, interval)  # while it travels

        def arrive() -> torch.Tensor:
            ok, payloads = transfer.wait()
            if not ok or not interval.numel() or fabric.cluster not in among:
                return interval
            contributions = {cluster: payloads[cluster] for cluster in among}
            if any(not payload.numel() for payload in contributions.values()):
                return torch.full_like(interval, torch.nan)
            weights = dict.fromkeys(among, 1.0)
            return decoded_mean(codec, contributions, weights, interval.numel(), self._divide_by) * len(among)

        return arrive

    def _lost(
        self, codec: Codec, payload: torch.Tensor, interval: torch.Tensor
    ) -> tuple[float, float, float, float]:
        lost, given, _ = loss_of(codec, payload, interval, self._feedback)
        if self._feedback is None:
            return lost, given, 0.0, 0.0
        return lost, given, self._feedback.decay**2 * lost, square_norm(interval)

    def settle(self, committed: bool) -> None:
        """Keep what the codec lost for the next step if the step was committed, else forget it."""
        settle(self._feedback, committed)

    def state(self) -> Iterator[StoredPiece]:
        """What a checkpoint must hold of this gateway."""
        if self._feedback is not None:
            yield from pieces_of(self.vector, FEEDBACK, self._feedback.state)

    def restore(self, read: Reader) -> None:
        """Inverse of `state`, from whatever layout wrote it."""
        if self._feedback is not None:
            self._feedback.load(read_interval(self.vector, FEEDBACK, read))
