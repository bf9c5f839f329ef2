"""Measures the compression error of an update, and commits or discards error-feedback residuals."""

from __future__ import annotations

import math
from collections.abc import Iterator

import torch

from moe_fragment.codecs import Codec, ErrorFeedback
from moe_fragment.codecs.chunks import chunk_buffer, chunks
from moe_fragment.sync.magnitude import is_exploded
from moe_fragment.sync.norms import SquareNorms


class EncodedUpdate:
    """This cluster's compressed gradient or pseudo-gradient.

    A single decoding serves the error-feedback residual, the error statistics and the mean over clusters.

    Args:
        update: the uncompressed fp32 vector. `decode` overwrites it.
        codec_input: the vector that `payload` encodes, either `update` itself or its sum with the residual. `decode`
            replaces that sum with the compression error.
    """

    def __init__(
        self, codec: Codec, payload: torch.Tensor, update: torch.Tensor, codec_input: torch.Tensor
    ) -> None:
        self._codec = codec
        self.values = update
        """After `decode`, the values that the payload contains."""
        self.indices: torch.Tensor | None = None
        """After `decode`, the positions of `values` in the update if the codec is sparse."""
        self.payload, self._input = payload, codec_input

    def decode(self) -> list[float]:
        """Decode the payload into `values`, and complete the pending error-feedback residual. Call this once.

        Returns three squared L2 norms: [compression error, codec input, decoded payload]. The codec input is the update
        plus the residual, if any.
        """
        update, norms = self.values, SquareNorms(3, self.values.device)
        if self._codec.sparse:
            self.indices, self.values = self._codec.decode_sparse(self.payload, len(update))
            decoded = _dense_chunks(self.indices, self.values, update)
        else:
            decoded = self._codec.decode_chunks(self.payload, len(update))
        for span, sent in decoded:
            error, out = self._input[span].sub_(sent), update[span]
            norms.add(0, error)
            norms.add(1, torch.add(error, sent, out=out))
            norms.add(2, out.copy_(sent))
        return norms.totals()


def _dense_chunks(
    indices: torch.Tensor, values: torch.Tensor, like: torch.Tensor
) -> Iterator[tuple[slice, torch.Tensor]]:
    """Yield (span, chunk) of a vector as long as `like`, with `values` at ascending `indices` and zeros elsewhere."""
    buffer, kept = chunk_buffer(like), slice(0, 0)
    for span, chunk in chunks(like):
        kept = slice(kept.stop, int(torch.searchsorted(indices, span.stop)))
        yield span, buffer[: len(chunk)].zero_().index_copy_(0, indices[kept] - span.start, values[kept])


def relative_residual_norm(
    feedback: ErrorFeedback | None, error_square: float, update_square: float
) -> float | None:
    """Return the L2 norm of the error-feedback residual divided by the L2 norm of the update.

    A ratio that keeps growing means that compression error is piling up. Returns None if error feedback is off or the
    update is zero.

    Args:
        error_square: the squared norm of the compression error, summed over clusters.
        update_square: the squared norm of the update without the residual, summed over clusters.
    """
    if feedback is None or not update_square:
        return None
    return feedback.decay * math.sqrt(error_square / update_square)


def settle_residual(feedback: ErrorFeedback | None, applied: bool) -> None:
    """Update the error-feedback residual after a synchronization.

    Compressing an update produces a new residual. If the update was `applied`, the new residual replaces the old one.
    If the update was not applied or this cluster sent none, the old residual is kept.
    """
    if feedback is None:
        return
    if applied and feedback.pending is not None:
        feedback.commit()
    else:
        feedback.discard()


def flushes_residual(codec: Codec) -> bool:
    """Return whether the last sync of a run adds this codec's error-feedback residual to the global weights.

    A sparse codec, or one with less than a bit per value, withholds a value for many rounds, in which the local steps
    repeat the missing update. Its residual thus counts the same progress many times, and adding it raises the loss.
    """
    return not codec.sparse and codec.bits >= 1


def discard_corrupt_residual(feedback: ErrorFeedback | None) -> None:
    """Reset this rank's residual if it has been corrupted in memory, because it would spoil every further update."""
    if feedback is not None and is_exploded(feedback.state):
        feedback.state.zero_()
