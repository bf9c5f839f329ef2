"""Calls the variable-length FlashAttention kernel that PyTorch includes.

These are the operators behind `torch.nn.attention.varlen.varlen_attn`. That function has no dropout, and its backward
pass cannot take the corrected logsumexp that attention sinks need. The kernel builds no plan per shape.

Shape suffixes: T tokens, H query heads, G key/value heads, D head size.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from moe_fragment.models.attention.documents import Documents
from moe_fragment.models.attention.scores import ScoreOptions

_HEAD_ALIGNMENT = 8


def is_available(query_THD: Tensor, key_TGD: Tensor, value_TGD: Tensor, dropout: float) -> bool:
    """Return whether the kernel is enabled and supports this GPU, dtype and head size."""
    # On ROCm, the layout of the logsumexp depends on the version of torch.
    if not query_THD.is_cuda or torch.version.hip or query_THD.shape[-1] % _HEAD_ALIGNMENT:
        return False
    query, key, value = (tensor.transpose(0, 1).unsqueeze(0) for tensor in (query_THD, key_TGD, value_TGD))
    is_causal = True
    enable_gqa = True
    parameters = torch.backends.cuda.SDPAParams(query, key, value, None, dropout, is_causal, enable_gqa)
    return torch.backends.cuda.can_use_flash_attention(parameters)


class FlashKernel:
    """Attention over all documents in one kernel launch. It has no soft cap."""

    def __init__(self, documents: Documents, options: ScoreOptions) -> None:
        self._arguments: dict[str, Any] = {
            "cum_seq_q": documents.cu_seq_lens,
            "cum_seq_k": documents.cu_seq_lens,
            "max_q": documents.longest,
            "max_k": documents.longest,
            "dropout_p": options.dropout,
            "is_causal": options.window is None,  # otherwise the window's right edge makes it causal
            "scale": options.scale,
            "window_size_left": -1 if options.window is None else options.window - 1,
            "window_size_right": 0,
        }

    def forward(self, query_THD: Tensor, key_TGD: Tensor, value_TGD: Tensor) -> tuple[Tensor, ...]:
        """Return the output, the logsumexp [H, T], and two tensors with the random state of dropout."""
        *results, _debug_mask = torch.ops.aten._flash_attention_forward.default(
            query_THD, key_TGD, value_TGD, return_debug_mask=False, **self._arguments
        )
        return tuple(results)

    def backward(self, grad_THD: Tensor, *saved: Tensor) -> tuple[Tensor, ...]:
        """Return the gradients of query, key and value. `saved` holds the inputs and results of `forward`."""
        *tensors, rng_state, unused = saved
        gradients = torch.ops.aten._flash_attention_backward.default(
            grad_THD, *tensors, rng_state=rng_state, unused=unused, **self._arguments
        )
        return tuple(gradients)
