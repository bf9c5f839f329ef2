"""The options of an attention layer, and the plain computation that every kernel must reproduce.

Shape suffixes: B rows, H query heads, G key/value heads, Q queries, K keys, D head size.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
import torch.nn.functional as F
from torch import Tensor


@dataclass(frozen=True)
class ScoreOptions:
    """How a layer turns the products of queries and keys into attention probabilities."""

    scale: float
    window: int | None = None
    """The number of keys that a query sees, including its own. None sets no limit."""
    softcap: float | None = None
    """Scores become `softcap * tanh(score / softcap)`."""
    dropout: float = 0.0


def masked_attention(
    query_BHQD: Tensor,
    key_BGKD: Tensor,
    value_BGKD: Tensor,
    sinks_H: Tensor | None,
    mask: Tensor | None,
    options: ScoreOptions,
) -> Tensor:
    """Compute attention from the whole score matrix, and return [B, Q, H, D].

    `mask` is boolean or additive, as in SDPA, and includes causality and the window. A sink is one more score in each
    softmax of its head, with a value of zero.
    """
    repeats = query_BHQD.shape[1] // key_BGKD.shape[1]
    scores_BHQK = query_BHQD @ key_BGKD.repeat_interleave(repeats, dim=1).mT * options.scale
    if options.softcap is not None:
        scores_BHQK = options.softcap * torch.tanh(scores_BHQK / options.softcap)
    if mask is not None and mask.dtype == torch.bool:
        scores_BHQK = scores_BHQK.where(mask, torch.finfo(scores_BHQK.dtype).min)
    elif mask is not None:
        scores_BHQK = scores_BHQK + mask
    if sinks_H is not None:
        sinks_BHQ1 = sinks_H.view(-1, 1, 1).expand(*scores_BHQK.shape[:-1], 1)
        scores_BHQK = torch.cat([scores_BHQK, sinks_BHQ1], dim=-1)
    weights_BHQK = scores_BHQK.softmax(-1)[..., : key_BGKD.shape[2]]
    weights_BHQK = F.dropout(weights_BHQK, options.dropout).to(value_BGKD.dtype)
    return (weights_BHQK @ value_BGKD.repeat_interleave(repeats, dim=1)).transpose(1, 2).contiguous()
