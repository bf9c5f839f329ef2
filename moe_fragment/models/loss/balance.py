"""Computes the load-balancing loss of transformers models for all sequences of a batch at once.

For one sequence and layer, this is transformers' `load_balancing_loss_func`, which all its MoE families share: the
Switch Transformer loss (arXiv:2101.03961, eq. 4 to 6).

Shape suffixes: L layers, T tokens, E experts, K experts per token, N sequences.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence

import torch
from torch import Tensor
from transformers.utils.generic import maybe_autocast

from moe_fragment.codecs.staging import to_device
from moe_fragment.data.batch import IGNORED, Batch

_MAX_STACKED_LOGITS = 2**21
"""Layers are processed together up to this many router logits, which bounds the temporary memory."""


def summed_balance_loss(
    router_logits: Sequence[Tensor], top_k: int, batch: Batch, sequence_weight: float | None
) -> Tensor:
    """Return the sum of the losses of all layers and sequences.

    Args:
        router_logits: [T, E] for each layer.
        top_k: the number of experts per token.
        batch: the batch that the model ran on.
        sequence_weight: the weight of each sequence. None weights a sequence by its number of label tokens.
    """
    device = router_logits[0].device
    sequence_T, factor_N = (
        to_device(tensor, device) for tensor in _sequences(batch.on_host(), sequence_weight)
    )
    # Unlike `index_add`, a product with this matrix is deterministic on GPUs.
    member_NT = (torch.arange(len(factor_N), device=device).unsqueeze(1) == sequence_T).float()
    layers = max(1, _MAX_STACKED_LOGITS // router_logits[0].numel())
    terms = []
    for first in range(0, len(router_logits), layers):
        scores_TLE = torch.stack(list(router_logits[first : first + layers]), dim=1).softmax(-1)
        index_TLK = scores_TLE.detach().topk(top_k).indices
        chosen_TLE = torch.zeros_like(scores_TLE, dtype=torch.float32).scatter_(2, index_TLK, 1.0)
        with maybe_autocast(device.type, enabled=False):
            counts = member_NT @ chosen_TLE.flatten(1)
            score_sums = member_NT @ scores_TLE.float().flatten(1)
        terms.append((counts * factor_N.unsqueeze(1) * score_sums).sum())
    return functools.reduce(torch.add, terms) * router_logits[0].shape[-1]


def _sequences(batch: Batch, sequence_weight: float | None) -> tuple[Tensor, Tensor]:
    """Return each token's sequence, or -1 for padding, and each sequence's weight over its squared length.

    Sequences without a loss stay in the graph with weight 0: under ZeRO-3, all ranks run the same backward pass.
    """
    has_loss_T = (batch.labels != IGNORED).flatten()
    sequence_T = torch.full(has_loss_T.shape, -1)
    factors = []
    for sequence, span in enumerate(batch.spans()):
        labels = int(has_loss_T[span].sum())
        length = span.stop - span.start
        sequence_T[span] = sequence
        if batch.attention_mask is not None and labels:
            is_padding = batch.attention_mask.flatten()[span] == 0
            sequence_T[span].masked_fill_(is_padding, -1)
            length -= int(is_padding.sum())
        weight = labels if sequence_weight is None else sequence_weight
        factors.append(weight / max(length, 1) ** 2)
    return sequence_T, torch.tensor(factors, dtype=torch.float32)
