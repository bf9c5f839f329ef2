"""Averages compressed gradients or pseudo-gradients across clusters, with each rank working on its own chunks.

Encoding may round differently on different devices, because every cluster decodes the same bytes, including its own.
Decoding and summing are elementwise, so the mean has the same bits on any device and in any layout.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping

import torch

from moe_fragment.codecs import Codec, ErrorFeedback, NonFiniteError
from moe_fragment.codecs.block_format import BlockFormat
from moe_fragment.codecs.blocks import check_encodable
from moe_fragment.codecs.chunks import chunks
from moe_fragment.fabric.intra_cluster import ClusterGroup
from moe_fragment.sync.error_feedback import EncodedUpdate, settle_residual
from moe_fragment.sync.merge import DivideBy, decoded_mean
from moe_fragment.sync.sharded import payloads
from moe_fragment.sync.sharded.device import pin, staged
from moe_fragment.sync.sharded.rail_vector import RailVector
from moe_fragment.sync.sharded.vector import Chunk, ShardedVector

ChunkReader = Callable[[Chunk], torch.Tensor]
"""Returns the values of one of this rank's chunks, on any device."""


class CompressedMean:
    """Compresses this cluster's update of a vector, and averages it with the updates of other clusters.

    Call `encode`, all-gather the result between the gateways, and pass the received payloads to `decode`. Both methods
    are collective over `group`, which holds all ranks of the cluster.

    Args:
        rails, device, on_gateways, loads: passed to `ShardedVector`.
        decay: the decay factor of the error-feedback residual; None disables error feedback.
    """

    def __init__(
        self,
        rails: RailVector,
        device: torch.device,
        codec: Codec,
        decay: float | None,
        *,
        on_gateways: bool = False,
        loads: Counter[int] | None = None,
    ) -> None:
        block = payloads.splice_block(codec)
        self.vector = ShardedVector(
            rails,
            device,
            block=block or payloads.SEGMENT_ELEMENTS,
            single_blocks=block is None,
            on_gateways=on_gateways,
            loads=loads,
        )
        self._codec, self._device = codec, device
        self._router = payloads.PayloadRouter(self.vector, codec)
        self._sent: list[torch.Tensor] = []
        self.feedback = None if decay is None else ErrorFeedback(self.vector.size, decay)
        if self.feedback is not None:
            pin(self.feedback.state, device)
            pin(self.feedback.begin(), device)
            self.feedback.discard()
        self.squares = [0.0, 0.0, 0.0]
        """This rank's squared L2 norms of the compression error, codec input and codec output, set by `decode`."""

    def encode(
        self, group: ClusterGroup, update: ChunkReader, seed: int, gradient: ChunkReader | None = None
    ) -> torch.Tensor:
        """Compress `update` plus the error-feedback residual, and return the payload that this gateway must send.

        The payload is empty on other ranks, and if any rank has a value that is not finite. `seed` and `gradient` are
        passed to the codec.
        """
        source = update if self.feedback is None else self._add_residual(update, self.feedback)
        finite = True
        try:
            if payloads.has_one_scale(self._codec):
                self._sent = self._encode_with_one_scale(group, source, seed)
            else:
                self._sent = [
                    self._codec.encode(
                        self._load(source, chunk),
                        seed=self._seed(seed, chunk),
                        gradient=None if gradient is None else self._load(gradient, chunk),
                    ).cpu()
                    for chunk in self.vector.chunks
                ]
        except NonFiniteError:
            finite = False
        self._release_scratch()
        if group.cluster_min(int(finite)):
            return self._router.join(group, self._sent)
        settle_residual(self.feedback, False)
        return torch.empty(0, dtype=torch.uint8)

    def _load(self, source: ChunkReader, chunk: Chunk) -> torch.Tensor:
        return source(chunk).to(self._device, torch.float32)

    def _seed(self, seed: int, chunk: Chunk) -> int:
        """Derive a seed for `chunk`, so that stochastic rounding does not repeat its noise."""
        offset = chunk.runs[0].start - self.vector.rails.intervals[chunk.rail][0]
        return hash((seed, offset)) if offset else seed

    def _add_residual(self, update: ChunkReader, feedback: ErrorFeedback) -> ChunkReader:
        """Store `update` plus the decayed residual in `feedback.pending`, and return a reader of that sum."""
        pending = feedback.begin()
        for chunk in self.vector.chunks:
            residual = feedback.state[chunk.span].to(self._device)
            with staged(pending[chunk.span], self._device, read=False) as total:
                for span, part in chunks(self._load(update, chunk)):
                    torch.mul(residual[span], feedback.decay, out=total[span]).add_(part)
        return lambda chunk: pending[chunk.span]

    def _encode_with_one_scale(
        self, group: ClusterGroup, source: ChunkReader, seed: int
    ) -> list[torch.Tensor]:
        """Encode each chunk with a quantization scale that fits the largest magnitude on its rail."""
        values, own = self._codec.values, self.vector.chunks
        assert isinstance(values, BlockFormat)
        by_rank = torch.zeros(group.local_ranks, len(self.vector.rails.intervals), dtype=torch.float32)
        largest = by_rank[group.local_rank]
        for chunk in own:
            extremes = torch.stack(self._load(source, chunk).aminmax()).cpu()
            largest[chunk.rail] = largest[chunk.rail].maximum(extremes.abs().max())
        largest = group.cluster_sum(by_rank).amax(0)
        check_encodable(largest)
        tables, sent = [values.table(value.view(1)) for value in largest], []
        for chunk in own:
            payload = torch.empty(values.payload_bytes(chunk.size), dtype=torch.uint8, device=self._device)
            table, scratch = tables[chunk.rail].to(self._device), self._codec.scratch
            values.encode_with_table(
                self._load(source, chunk), table, payload, scratch, self._seed(seed, chunk)
            )
            sent.append(payload.cpu())
        return sent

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
            received: on a gateway, each cluster's payload. The list's entries are freed. Other ranks pass None.
            weights: the weights of the clusters, by index.
            update: as passed to `encode`. The tensors that it returns may be overwritten with the mean.
            divide_by: passed to `decoded_mean`.

        Raises:
            NonFiniteError: some cluster's update was not finite. All ranks raise this together.
            ValueError: a payload is corrupt.
        """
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

    def _decode_own(self, payload: torch.Tensor, chunk: Chunk, update: torch.Tensor) -> EncodedUpdate:
        pending = None if self.feedback is None else self.feedback.pending
        with staged(update if pending is None else pending[chunk.span], self._device) as codec_input:
            own = EncodedUpdate(self._codec, payload, update, codec_input)
            self.squares = [total + square for total, square in zip(self.squares, own.decode(), strict=True)]
        return own

    def _release_scratch(self) -> None:
        if self._device.type != "cpu":  # training needs the memory
            self._codec.scratch.release(self._device)
