"""What a codec lost in a round, and when error feedback learns of it."""

from __future__ import annotations

import math

import torch

from moe_fragment.codecs import Codec, ErrorFeedback
from moe_fragment.sync.norms import square_norm


def loss_of(
    codec: Codec, payload: torch.Tensor, delta: torch.Tensor, feedback: ErrorFeedback | None
) -> tuple[float, float, float]:
    """Squared L2 norms of what `codec` lost, was given (with what it owed from before), and sent."""
    sent = codec.decode(payload, delta.numel())
    lost = delta - sent if feedback is None or feedback.pending is None else feedback.pending
    return square_norm(lost), square_norm(lost + sent), square_norm(sent)


def norm_owed(feedback: ErrorFeedback | None, lost: float, changed: float) -> float | None:
    """L2 norm of what error feedback adds to the next contributions, relative to what was to be contributed now.

    At 1 as much is owed as a round changes; if it keeps growing, the codec sends less than is trained.

    Args:
        feedback: of the contributions; None for none, and so is the answer.
        lost: squared norm of what the codec lost, over all contributions.
        changed: squared norm of the contributions before anything owed was added.
    """
    return feedback.decay * math.sqrt(lost / changed) if feedback is not None and changed else None


def settle(feedback: ErrorFeedback | None, merged: bool) -> None:
    """End a round: what was lost is owed from now on if the round was merged, and forgotten if it was not.

    A cluster that contributed nothing to the round owes what it owed before.
    """
    if feedback is None:
        return
    if merged and feedback.pending is not None:
        feedback.commit()
    else:
        feedback.discard()
