"""Decodes and adds up the clusters' compressed gradients, with each rank working on its own chunks on its device.

This runs in every step. Unlike an outer step's weighted mean, it therefore reuses its host buffers, and finishes a part
of a chunk while that is in the cache. The sum consists of plain fp32 additions, which round alike on all devices.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import nullcontext
from typing import ClassVar

import torch

from moe_fragment.codecs.chunks import chunks
from moe_fragment.codecs.stage import Decoder
from moe_fragment.compilation.region import region
from moe_fragment.fabric.intra_cluster import ClusterGroup
from moe_fragment.sync.merge import DivideBy, decoded_sum
from moe_fragment.sync.sharded.codec import ChunkReader
from moe_fragment.sync.sharded.compressed_mean import CompressedMean
from moe_fragment.sync.sharded.device import staged
from moe_fragment.sync.sharded.vector import Chunk


class CompressedSum(CompressedMean):
    """Like `CompressedMean` with equal weights, but `decode_sum` replaces `decode`."""

    reuses_buffers: ClassVar[bool] = True

    def decode_sum(
        self,
        group: ClusterGroup,
        received: list[torch.Tensor] | None,
        among: Sequence[int],
        gradient: ChunkReader,
        divide_by: DivideBy,
    ) -> Iterator[tuple[Chunk, torch.Tensor]]:
        """Yield each of this rank's chunks with its sum over the clusters `among`. Otherwise like `decode`."""
        weights = dict.fromkeys(among, 1.0)
        if self._codec.sparse:
            for chunk, mean in self.decode(group, received, weights, gradient, divide_by):
                yield chunk, mean.mul_(len(among))
            return
        own, parts = self._split(group, received, weights)
        pending = None if self.feedback is None else self.feedback.pending
        squares = torch.zeros(2, dtype=torch.float64, device=self._device)
        for chunk in self.vector.chunks:
            total = self._load(gradient, chunk)
            decoders = {sender: self._decoder(part, chunk) for sender, part in parts.items()}
            with (
                nullcontext(total)
                if pending is None
                else staged(pending[chunk.span], self._device) as encoded
            ):
                decode_own = _measuring_error(
                    self._decoder(own, chunk), encoded, squares, pending is not None
                )
                if self._is_requantized(weights):  # the result includes this cluster's gradient
                    self._discard(decode_own, total)
                else:
                    decoders[self.vector.fabric.cluster] = decode_own
                decoded_sum(self._codec, [decoders[sender] for sender in sorted(decoders)], total)
            yield chunk, total
        self.squares = [*squares.tolist(), 0.0]
        self._release_scratch()

    def _combine(
        self, weights: Mapping[int, float], payloads: Mapping[int, torch.Tensor], out: torch.Tensor
    ) -> None:
        decoded_sum(
            self._codec, [self._codec.decoder(payload, len(out)) for payload in payloads.values()], out
        )

    def _decoder(self, payloads: Sequence[torch.Tensor], chunk: Chunk) -> Decoder:
        return self._codec.decoder(payloads[chunk.index].to(self._device), chunk.size)

    def _discard(self, decode: Decoder, like: torch.Tensor) -> None:
        """Run `decode` over a vector as long as `like`, only for its side effects."""
        for span, part in chunks(like, self._codec.values.chunk_size(len(like), like.device)):
            decode(span, self._codec.scratch.get("terms", len(part), torch.float32, like.device))


def _measuring_error(
    decode: Decoder, encoded: torch.Tensor, squares: torch.Tensor, keeps_error: bool
) -> Decoder:
    """Return a decoder that also compares its values with `encoded`, the vector behind its payload.

    It adds the squared norms of the compression error and of the vector to `squares`. They are only reported, so each
    part is measured in fp32. With `keeps_error`, it replaces `encoded` with the error.
    """

    def decode_and_compare(span: slice, out: torch.Tensor) -> None:
        decode(span, out)
        squares.add_(_error_squares(encoded[span], out, keeps_error))

    return decode_and_compare


@region("sync error", values=[0], decoded=[0])
def _error_squares(values: torch.Tensor, decoded: torch.Tensor, keeps_error: bool) -> torch.Tensor:
    norm = torch.linalg.vector_norm(values)
    error = values.sub_(decoded) if keeps_error else values - decoded
    return torch.stack([torch.linalg.vector_norm(error), norm]).square()
