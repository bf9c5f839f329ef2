"""Measures compression error and commits or discards error-feedback residuals."""

from __future__ import annotations

import math

import torch

from moe_fragment.codecs import Codec, ErrorFeedback
from moe_fragment.sync.norms import square_norm


def compression_norms(
    codec: Codec, payload: torch.Tensor, delta: torch.Tensor, feedback: ErrorFeedback | None
) -> tuple[float, float, float]:
    """Return the squared L2 norms of the compression error, the codec's input (with residual) and its output."""
    sent = codec.decode(payload, delta.numel())
    error = delta - sent if feedback is None or feedback.pending is None else feedback.pending
    return square_norm(error), square_norm(error + sent), square_norm(sent)


def relative_residual_norm(
    feedback: ErrorFeedback | None, error_square: float, update_square: float
) -> float | None:
    """Return the residual's L2 norm relative to the update's, or None without error feedback.

    A ratio that keeps growing means that the codec cannot keep up with training. `error_square` and `update_square` are
    squared norms, summed over clusters, of the compression error and of the updates before adding the residual.
    """
    if feedback is None or not update_square:
        return None
    return feedback.decay * math.sqrt(error_square / update_square)


def settle_residual(feedback: ErrorFeedback | None, applied: bool) -> None:
    """Commit the pending residual if the update was applied, and discard it otherwise.

    A cluster that sent no update keeps its previous residual.
    """
    if feedback is None:
        return
    if applied and feedback.pending is not None:
        feedback.commit()
    else:
        feedback.discard()
