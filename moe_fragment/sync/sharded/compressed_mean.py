"""Averages compressed gradients or pseudo-gradients across clusters, with each rank working on its own chunks.

Encoding may round differently on different devices, because every cluster decodes the same bytes, including its own.
Decoding and summing are elementwise, so the mean has the same bits on any device and in any layout.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

import torch

from moe_fragment.codecs import Codec, NonFiniteError
from moe_fragment.fabric.collectives import all_gather
from moe_fragment.fabric.intra_cluster import ClusterGroup
from moe_fragment.sync.error_feedback import EncodedUpdate
from moe_fragment.sync.merge import DivideBy, decoded_mean
from moe_fragment.sync.sharded.codec import ChunkReader, ShardedCodec
from moe_fragment.sync.sharded.rail_vector import RailVector
from moe_fragment.sync.sharded.requantized_mean import RequantizedMean
from moe_fragment.sync.sharded.vector import Chunk

_EMPTY = torch.empty(0, dtype=torch.uint8)
_ALL = -1
"""Stands for the sender of a requantized result, which is the last and only entry of what `collective` returns."""


class CompressedMean(ShardedCodec):
    """Compresses this cluster's update of a vector, and averages it with the updates of other clusters.

    Call `encode`, run `collective` on its result between the gateways, and pass what they receive to `decode`. `encode`
    and `decode` are collective over `group`, which holds all ranks of the cluster.

    With `requantize`, three or more senders use `RequantizedMean`. For fewer, an all-gather sends no more.
    """

    def __init__(
        self,
        rails: RailVector,
        device: torch.device,
        codec: Codec,
        decay: float | None,
        *,
        requantize: bool = False,
        **options: Any,
    ) -> None:
        super().__init__(rails, device, codec, decay, **options)
        self._requantize = requantize

    def collective(self, weights: Mapping[int, float], seed: int) -> Callable[..., Any]:
        """Return the function of (rail, cluster, clusters, payload) that exchanges the clusters' payloads."""
        if not self._is_requantized(weights):
            allocate = self._buffers.allocator("inbox") if self.reuses_buffers else None
            return partial(all_gather, channel="trunk", among=tuple(weights), allocate=allocate)
        combine = partial(self._combine, weights)
        mean = RequantizedMean(self._codec, self.vector.rails.size, self._device, self._buffers, combine)
        return lambda rail, cluster, clusters, payload: [
            mean.reduce(rail, cluster, clusters, payload, weights, seed)
        ]

    def _combine(
        self, weights: Mapping[int, float], payloads: Mapping[int, torch.Tensor], out: torch.Tensor
    ) -> None:
        """Compute the values that a gateway requantizes."""
        decoded_mean(self._codec, payloads, weights, len(out), out=out)

    def _is_requantized(self, weights: Mapping[int, float]) -> bool:
        return self._requantize and sum(map(bool, weights.values())) > 2

    def encode(
        self, group: ClusterGroup, update: ChunkReader, seed: int, gradient: ChunkReader | None = None
    ) -> torch.Tensor:
        """Compress `update` plus the error-feedback residual, and return the payload that this gateway must send.

        The payload is empty on other ranks, and if any rank has a value that is not finite. `seed` and `gradient` are
        passed to the codec.
        """
        try:
            self.encode_chunks(group, update, seed, gradient)
        except NonFiniteError:
            return _EMPTY
        return self.join(group)

    def decode(
        self,
        group: ClusterGroup,
        received: list[torch.Tensor] | None,
        weights: Mapping[int, float],
        update: ChunkReader,
        divide_by: DivideBy,
    ) -> Iterator[tuple[Chunk, torch.Tensor]]:
        """Yield each of this rank's chunks with its weighted mean, and complete the pending error-feedback residual.

        Args:
            received: on a gateway, the result of `collective`. The list's entries are freed. Other ranks pass None.
            weights: the weights of the clusters, by index.
            update: as passed to `encode`. The tensors that it returns may be overwritten with the mean.
            divide_by: passed to `decoded_mean`.

        Raises:
            NonFiniteError: some cluster's update was not finite. All ranks raise this together.
            ValueError: a payload is corrupt.
        """
        own, parts = self._split(group, received, weights)
        self.squares = [0.0, 0.0, 0.0]
        for chunk in self.vector.chunks:
            mean = self._load(update, chunk)
            terms: dict[int, torch.Tensor | EncodedUpdate] = {}
            if own:
                terms[self.vector.fabric.cluster] = self._decode_own(
                    own[chunk.index].to(self._device), chunk, mean
                )
            encoded = {cluster: part[chunk.index].to(self._device) for cluster, part in parts.items()}
            if self._is_requantized(weights):
                yield chunk, self._codec.decode(encoded[_ALL], len(mean), out=mean)
            else:
                terms |= encoded
                yield chunk, decoded_mean(self._codec, terms, weights, len(mean), divide_by, out=mean)
        self._release_scratch()

    def _split(
        self, group: ClusterGroup, received: list[torch.Tensor] | None, weights: Mapping[int, float]
    ) -> tuple[list[torch.Tensor], dict[int, list[torch.Tensor]]]:
        """Return the payloads of this rank's chunks: its own, if it has sent any, and those that have arrived.

        The latter are indexed by sender. A requantized result has the only key `_ALL`. `received` is emptied.
        """
        this = self.vector.fabric.cluster
        own = self._sent if weights[this] else []
        self._sent = []
        senders = [_ALL] if self._is_requantized(weights) else [peer for peer in weights if weights[peer]]
        joined = {sender: received[sender] if received else _EMPTY for sender in senders}
        if received:
            received.clear()
        is_complete = not self.vector.rails.size or all(map(len, joined.values()))
        if not group.cluster_min(int(is_complete)):
            raise NonFiniteError("a cluster's update contains NaN or infinity, or is corrupt")
        joined.pop(this, None)
        parts = {
            sender: self._router.split(group, joined.pop(sender), slot)
            for slot, sender in enumerate([*joined])
        }
        return own, parts
