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
            return partial(all_gather, channel="trunk", among=tuple(weights))
        mean = RequantizedMean(self._codec, self.vector.rails.size, self._device)
        return lambda rail, cluster, clusters, payload: [
            mean.reduce(rail, cluster, clusters, payload, weights, seed)
        ]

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
            return torch.empty(0, dtype=torch.uint8)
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
        if self._is_requantized(weights):
            yield from self._decode_mean(
                group, received, update, has_sent=bool(weights[self.vector.fabric.cluster])
            )
            return
        this, empty = self.vector.fabric.cluster, torch.empty(0, dtype=torch.uint8)
        received = received or [empty] * self.vector.fabric.clusters
        senders = [cluster for cluster, weight in weights.items() if weight]
        sent, self._sent, self.squares = self._sent, [], [0.0, 0.0, 0.0]
        complete = not self.vector.rails.size or all(len(received[cluster]) for cluster in senders)
        if not group.cluster_min(int(complete)):
            raise NonFiniteError("a cluster's update contains NaN or infinity")
        received[this], others = empty, {}
        for cluster in senders:
            if cluster != this:
                others[cluster], received[cluster] = self._router.split(group, received[cluster]), empty
        for chunk in self.vector.chunks:
            mean = self._load(update, chunk)
            terms: dict[int, torch.Tensor | EncodedUpdate] = {
                cluster: parts[chunk.index].to(self._device) for cluster, parts in others.items()
            }
            if this in senders:
                terms[this] = self._decode_own(sent[chunk.index].to(self._device), chunk, mean)
            yield chunk, decoded_mean(self._codec, terms, weights, len(mean), divide_by, out=mean)
        self._release_scratch()

    def _decode_mean(
        self, group: ClusterGroup, received: list[torch.Tensor] | None, update: ChunkReader, *, has_sent: bool
    ) -> Iterator[tuple[Chunk, torch.Tensor]]:
        payload = received.pop() if received else torch.empty(0, dtype=torch.uint8)
        sent = self._sent
        self._sent = []
        self.squares = [0.0, 0.0, 0.0]
        if not group.cluster_min(int(not self.vector.rails.size or len(payload) > 0)):
            raise NonFiniteError("a cluster's update contains NaN or infinity, or is corrupt")
        parts = self._router.split(group, payload)
        del payload
        for chunk in self.vector.chunks:
            mean = self._load(update, chunk)
            if has_sent:
                self._decode_own(sent[chunk.index].to(self._device), chunk, mean)
            yield chunk, self._codec.decode(parts[chunk.index].to(self._device), len(mean), out=mean)
        self._release_scratch()
