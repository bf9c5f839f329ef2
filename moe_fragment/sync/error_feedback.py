"""Measures compression error and commits or discards error-feedback residuals."""

from __future__ import annotations

import math

import torch

from moe_fragment.codecs import Codec, ErrorFeedback
from moe_fragment.sync.norms import square_norm


def compression_norms(
    codec: Codec, payload: torch.Tensor, delta: torch.Tensor, feedback: ErrorFeedback | None
) -> tuple[float, float, float]:
    """Measure the error of compressing `delta` into `payload`.

    Returns three squared L2 norms: (compression error, codec input, decoded payload). The codec input is `delta` plus
    the error-feedback residual, if any.
    """
    sent = codec.decode(payload, delta.numel())
    error = delta - sent if feedback is None or feedback.pending is None else feedback.pending
    return square_norm(error), square_norm(error + sent), square_norm(sent)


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
