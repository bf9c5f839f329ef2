"""Encodes and decodes a cluster's update of a vector, with each rank working on its own chunks on its device."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import ClassVar

import torch

from moe_fragment.codecs import Codec, ErrorFeedback, NonFiniteError
from moe_fragment.codecs.block_format import BlockFormat
from moe_fragment.codecs.blocks import check_encodable
from moe_fragment.codecs.chunks import chunks
from moe_fragment.fabric.intra_cluster import ClusterGroup
from moe_fragment.sync.error_feedback import EncodedUpdate, flushes_residual, settle_residual
from moe_fragment.sync.sharded import payloads
from moe_fragment.sync.sharded.device import HostBuffers, pin, staged
from moe_fragment.sync.sharded.rail_vector import RailVector
from moe_fragment.sync.sharded.vector import Chunk, ShardedVector

ChunkReader = Callable[[Chunk], torch.Tensor]
"""Returns the values of one of this rank's chunks, on any device."""


def state_reader(state: torch.Tensor) -> ChunkReader:
    """Return a reader of this rank's state buffer `state`."""
    return lambda chunk: state[chunk.span]


class ShardedCodec:
    """Compresses this cluster's update of a vector, and keeps its error-feedback residual.

    Methods that take a `group` are collective over it. It holds all ranks of the cluster.

    Args:
        rails, device, on_gateways, loads: passed to `ShardedVector`.
        decay: the decay factor of the error-feedback residual; None disables error feedback.
    """

    reuses_buffers: ClassVar[bool] = False
    """Whether the host buffers for payloads are kept between syncs."""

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
        self._codec = codec
        self._device = device
        self._buffers = HostBuffers(device, reuse=self.reuses_buffers)
        self._router = payloads.PayloadRouter(self.vector, codec, self._buffers)
        self._sent: list[torch.Tensor] = []
        self.feedback = None if decay is None else ErrorFeedback(self.vector.size, decay)
        if self.feedback is not None:
            pin(self.feedback.state, device)
            pin(self.feedback.begin(), device)
            self.feedback.discard()
        self.final_feedback = self.feedback if flushes_residual(codec) else None
        """The error feedback whose residual the last sync of a run sends in full, if any."""
        self.squares = [0.0, 0.0, 0.0]
        """This rank's squared L2 norms of the compression error, codec input and codec output, set when decoding."""

    def encode_chunks(
        self, group: ClusterGroup, update: ChunkReader, seed: int, gradient: ChunkReader | None = None
    ) -> None:
        """Compress this rank's chunks of `update` plus the error-feedback residual.

        `seed` and `gradient` are passed to the codec.

        Raises:
            NonFiniteError: some rank has a value that is not finite. All ranks raise this together.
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
        if not group.cluster_min(int(finite)):
            settle_residual(self.feedback, False)
            raise NonFiniteError("the update contains NaN or infinity")

    def join(self, group: ClusterGroup) -> torch.Tensor:
        """Return the payload that this gateway must send for the encoded chunks. It is empty on other ranks."""
        return self._router.join(group, self._sent)

    def finish(self, update: torch.Tensor, *, decode: bool) -> None:
        """Free the encoded chunks of the state buffer `update`, and complete the pending error-feedback residual.

        With `decode` or error feedback, `update` is overwritten with the values that its receivers decode.
        """
        sent, self._sent, self.squares = self._sent, [], [0.0, 0.0, 0.0]
        if decode or self.feedback is not None:
            for chunk in self.vector.chunks:
                with staged(update[chunk.span], self._device) as values:
                    self._decode_own(sent[chunk.index].to(self._device), chunk, values)
            self._release_scratch()

    def decode_payload(self, group: ClusterGroup, payload: torch.Tensor) -> torch.Tensor:
        """Decode another cluster's update from the gateways' payloads into a new state buffer.

        Raises:
            ValueError: a payload is corrupt. All ranks raise this together.
        """
        parts, error = self._router.split(group, payload), None
        update = torch.empty(self.vector.size, dtype=torch.float32)
        try:
            for chunk in self.vector.chunks:
                with staged(update[chunk.span], self._device, read=False) as values:
                    self._codec.decode(parts[chunk.index].to(self._device), chunk.size, out=values)
        except ValueError as caught:
            error = caught
        self._release_scratch()
        if not group.cluster_min(int(error is None)):
            raise error or ValueError("corrupt payload: another rank could not decode its part")
        return update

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

    def _decode_own(self, payload: torch.Tensor, chunk: Chunk, update: torch.Tensor) -> EncodedUpdate:
        pending = None if self.feedback is None else self.feedback.pending
        with staged(update if pending is None else pending[chunk.span], self._device) as codec_input:
            own = EncodedUpdate(self._codec, payload, update, codec_input)
            self.squares = [total + square for total, square in zip(self.squares, own.decode(), strict=True)]
        return own

    def _release_scratch(self) -> None:
        if self._device.type != "cpu":  # training needs the memory
            self._codec.scratch.release(self._device)
