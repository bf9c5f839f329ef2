"""Averages quantized updates with a reduce-scatter and an all-gather, so that traffic does not grow with the fleet.

The payload is cut at block boundaries into one piece per sender. Each sender's gateway receives its piece from all
senders, and sends their mean back in the same codec. With C senders, each thus sends 2 (C - 1) / C payloads instead of
C - 1. All clusters decode the same bytes, so their results are bitwise equal.

The second quantization has no error feedback, and therefore no state that would depend on the fleet's members.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from itertools import pairwise

import torch

from moe_fragment.codecs import Codec
from moe_fragment.fabric.collectives import split_buffer
from moe_fragment.fabric.rails import Rail
from moe_fragment.sync.sharded import payloads
from moe_fragment.sync.sharded.device import HostBuffers, background_stream
from moe_fragment.sync.sharded.vector import CHUNK_ELEMENTS

log = logging.getLogger(__name__)

_EMPTY = torch.empty(0, dtype=torch.uint8)

Combine = Callable[[Mapping[int, torch.Tensor], torch.Tensor], object]
"""Takes the payloads of one range by sender, in ascending order, and writes their mean or sum to an fp32 vector."""


class RequantizedMean:
    """The collective for a gateway whose rail carries `size` values. It decodes and encodes on `device`."""

    def __init__(
        self, codec: Codec, size: int, device: torch.device, buffers: HostBuffers, combine: Combine
    ) -> None:
        block = payloads.splice_block(codec)
        assert block is not None
        self._codec = codec
        self._size = size
        self._device = device
        self._block = block
        self._buffers = buffers
        self._combine = combine

    def reduce(
        self,
        rail: Rail,
        cluster: int,
        clusters: int,
        payload: torch.Tensor,
        weights: Mapping[int, float],
        seed: int,
    ) -> torch.Tensor:
        """Return the payload of the weighted mean, or an empty one if a sender's payload is empty or corrupt.

        Clusters whose weight is 0 only receive. Those that are not in `weights` get an empty result.
        """
        spans = self._spans([peer for peer in sorted(weights) if weights[peer]])
        is_sender = cluster in spans
        sizes = {peer: self._bytes(len(span)) for peer, span in spans.items()}
        senders = tuple(spans) if is_sender else ()
        inbox = split_buffer(self._buffers.allocator("inbox"), dict.fromkeys(senders, sizes.get(cluster, 0)))
        pieces = [_EMPTY] * clusters
        if is_sender and len(payload):
            others = {peer: size for peer, size in sizes.items() if peer != cluster}
            slots = split_buffer(self._buffers.allocator("pieces"), others) | {cluster: inbox[cluster]}
            for peer, span in spans.items():
                pieces[peer] = torch.cat(self._views(payload, self._size, span), out=slots.pop(peer))
        received = rail.exchange("trunk", pieces, "trunk", to=senders, source=senders, buffers=inbox)
        received[cluster] = pieces[cluster]
        del pieces
        own = _EMPTY
        if is_sender:
            own = self._average({peer: received[peer] for peer in spans}, len(spans[cluster]), seed)
        del received, inbox
        means = rail.exchange(
            "trunk",
            [own] * clusters,
            "trunk",
            to=tuple(weights) if is_sender else (),
            source=tuple(spans) if cluster in weights else (),
            buffers=split_buffer(self._buffers.allocator("pieces"), sizes | {cluster: 0}),
        )
        means[cluster] = own
        if any(len(means[peer]) != size for peer, size in sizes.items()):
            return _EMPTY
        mean = self._buffers.get("joined", self._bytes(self._size))  # `payload` is no longer needed
        for peer, span in spans.items():
            self._paste(means[peer], mean, self._size, span)
        return mean

    def _spans(self, senders: list[int]) -> dict[int, range]:
        """Return the values that each sender averages."""
        blocks = -(-self._size // self._block)
        bounds = [
            min(self._size, blocks * index // len(senders) * self._block) for index in range(len(senders) + 1)
        ]
        return {peer: range(*pair) for peer, pair in zip(senders, pairwise(bounds), strict=True)}

    def _average(self, pieces: Mapping[int, torch.Tensor], size: int, seed: int) -> torch.Tensor:
        """Return the encoded mean of `pieces`, which hold `size` values each, or an empty payload."""
        if any(len(piece) != self._bytes(size) for piece in pieces.values()):
            return _EMPTY
        result = self._buffers.get("mean", self._bytes(size))
        step = max(1, CHUNK_ELEMENTS // self._block) * self._block
        with background_stream(self._device):
            try:
                for start in range(0, size, step):
                    span = range(start, min(size, start + step))
                    terms = {peer: self._upload(piece, size, span) for peer, piece in pieces.items()}
                    mean = torch.empty(len(span), dtype=torch.float32, device=self._device)
                    self._combine(terms, mean)
                    # The negative offset gives stochastic rounding other noise than in the first quantization.
                    encoded = self._codec.encode(mean, seed=hash((seed, -2 - start)))
                    self._paste(encoded, result, size, span)
            except ValueError as error:
                log.warning("could not average the clusters' compressed updates: %s", error)
                result = _EMPTY
            if self._device.type != "cpu":  # training needs the memory
                self._codec.scratch.release(self._device)
        return result

    def _bytes(self, size: int) -> int:
        return sum(payloads.array_bytes(self._codec, size))

    def _views(self, payload: torch.Tensor, size: int, span: range) -> list[torch.Tensor]:
        """Return the bytes of `span` in each array of a payload of `size` values."""
        arrays = payload.split(list(payloads.array_bytes(self._codec, size)))
        starts = payloads.array_bytes(self._codec, span.start)
        stops = payloads.array_bytes(self._codec, span.stop)
        return [array[start:stop] for array, start, stop in zip(arrays, starts, stops, strict=True)]

    def _upload(self, payload: torch.Tensor, size: int, span: range) -> torch.Tensor:
        """Return the payload of the values in `span`, on the device."""
        if len(span) == size:
            return payload.to(self._device)
        return torch.cat([view.to(self._device) for view in self._views(payload, size, span) if len(view)])

    def _paste(self, piece: torch.Tensor, payload: torch.Tensor, size: int, span: range) -> None:
        views = self._views(payload, size, span)
        for view, part in zip(views, piece.split([len(view) for view in views]), strict=True):
            if len(view):
                view.copy_(part)
