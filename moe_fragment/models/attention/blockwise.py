"""Computes attention for one block of queries at a time, with ordinary operators in at least fp32.

A block reads only the keys in its documents and window. The backward pass recomputes the scores from the logsumexp, as
FlashAttention does (arXiv:2205.14135, appendix B.2), so no scores are saved.

Shape suffixes: T tokens, H query heads, G key/value heads, D head size, K keys of a block, and M rows of a block per
key/value head (H / G times its queries).
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator

import torch
from torch import Tensor

from moe_fragment.models.attention.documents import Documents
from moe_fragment.models.attention.scores import ScoreOptions

BLOCK_QUERIES = 128


class BlockwiseKernel:
    """Attention with sliding windows and soft caps, on any device and in any dtype. It has no dropout."""

    def __init__(self, documents: Documents, options: ScoreOptions) -> None:
        assert not options.dropout
        self._documents = documents
        self._options = options

    def forward(self, query_THD: Tensor, key_TGD: Tensor, value_TGD: Tensor) -> tuple[Tensor, ...]:
        """Return the output and the logsumexp [H, T]."""
        tokens, heads, _ = query_THD.shape
        groups = key_TGD.shape[1]
        key_GTD = _grouped(key_TGD, groups)
        value_GTD = _grouped(value_TGD, groups)
        out_THD = torch.empty_like(query_THD)
        logsumexp_HT = key_GTD.new_empty(heads, tokens)
        for queries, keys in self._blocks():
            scores_GMK = self._scores(_grouped(query_THD[queries], groups), key_GTD[:, keys])
            self._mask_(scores_GMK, queries, keys)
            max_GM1 = scores_GMK.amax(-1, keepdim=True)
            weights_GMK = scores_GMK.sub_(max_GM1).exp_()
            sum_GM1 = weights_GMK.sum(-1, keepdim=True)
            out_THD[queries] = _ungrouped(weights_GMK @ value_GTD[:, keys] / sum_GM1, heads)
            logsumexp_HT[:, queries] = (sum_GM1.log() + max_GM1).view(heads, -1)
        return out_THD, logsumexp_HT

    def backward(self, grad_THD: Tensor, *saved: Tensor) -> tuple[Tensor, ...]:
        """Return the gradients of query, key and value. `saved` holds the inputs and results of `forward`."""
        query_THD, key_TGD, value_TGD, out_THD, logsumexp_HT = saved
        groups = key_TGD.shape[1]
        key_GTD = _grouped(key_TGD, groups)
        value_GTD = _grouped(value_TGD, groups)
        grad_query_THD = torch.empty_like(query_THD)
        grad_key_GTD = torch.zeros_like(key_GTD)
        grad_value_GTD = torch.zeros_like(value_GTD)
        for queries, keys in self._blocks():
            query_GMD = _grouped(query_THD[queries], groups)
            grad_GMD = _grouped(grad_THD[queries], groups)
            scores_GMK = self._scores(query_GMD, key_GTD[:, keys])
            slope = self._slope(scores_GMK)
            self._mask_(scores_GMK, queries, keys)
            weights_GMK = scores_GMK.sub_(logsumexp_HT[:, queries].reshape(groups, -1, 1)).exp_()
            mean_GM1 = (grad_GMD * _grouped(out_THD[queries], groups)).sum(-1, keepdim=True)
            grad_GMK = (grad_GMD @ value_GTD[:, keys].mT).sub_(mean_GM1).mul_(weights_GMK).mul_(slope)
            grad_query_THD[queries] = _ungrouped(grad_GMK @ key_GTD[:, keys], query_THD.shape[1])
            grad_key_GTD[:, keys].add_(grad_GMK.mT @ query_GMD)
            grad_value_GTD[:, keys].add_(weights_GMK.mT @ grad_GMD)
        return grad_query_THD, grad_key_GTD.transpose(0, 1), grad_value_GTD.transpose(0, 1)

    def _blocks(self) -> Iterator[tuple[slice, slice]]:
        """Yield each block of queries, and the range of keys that any of them sees."""
        offsets = self._documents.offsets
        for start in range(0, offsets[-1], BLOCK_QUERIES):
            end = min(start + BLOCK_QUERIES, offsets[-1])
            first_key = offsets[bisect_right(offsets, start) - 1]
            if self._options.window is not None:
                first_key = max(first_key, start - self._options.window + 1)
            yield slice(start, end), slice(first_key, end)

    def _scores(self, query_GMD: Tensor, key_GKD: Tensor) -> Tensor:
        scores_GMK = (query_GMD * self._options.scale) @ key_GKD.mT
        softcap = self._options.softcap
        return scores_GMK if softcap is None else scores_GMK.div_(softcap).tanh_().mul_(softcap)

    def _slope(self, scores_GMK: Tensor) -> Tensor | float:
        """Return the derivative of the scores with respect to the products of queries and keys."""
        if self._options.softcap is None:
            return self._options.scale
        return (scores_GMK / self._options.softcap).square_().sub_(1).mul_(-self._options.scale)

    def _mask_(self, scores_GMK: Tensor, queries: slice, keys: slice) -> None:
        visible = self._documents.visible(queries, keys, self._options.window)
        scores_GMK.view(-1, *visible.shape).masked_fill_(~visible, -torch.inf)


def _grouped(values_THD: Tensor, groups: int) -> Tensor:
    """Return [G, M, D] in at least fp32: one matrix for all heads that share a key/value head."""
    dtype = torch.promote_types(values_THD.dtype, torch.float32)
    return values_THD.transpose(0, 1).reshape(groups, -1, values_THD.shape[-1]).to(dtype)


def _ungrouped(values_GMD: Tensor, heads: int) -> Tensor:
    return values_GMD.view(heads, -1, values_GMD.shape[-1]).transpose(0, 1)
