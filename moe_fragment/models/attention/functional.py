"""Computes attention per document with the best kernel for the device and the layer's options.

Shape suffixes: T tokens, H query heads, G key/value heads, D head size.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.autograd.function import once_differentiable
from transformers.utils.generic import maybe_autocast

from moe_fragment.models.attention import flash
from moe_fragment.models.attention.blockwise import BlockwiseKernel
from moe_fragment.models.attention.documents import Documents
from moe_fragment.models.attention.scores import ScoreOptions, masked_attention
from moe_fragment.models.attention.sdpa import bucketed_sdpa, unpadded_sdpa


def document_attention(
    query_THD: Tensor,
    key_TGD: Tensor,
    value_TGD: Tensor,
    sinks_H: Tensor | None,
    documents: Documents,
    options: ScoreOptions,
) -> Tensor:
    """Return causal attention within each document as [T, H, D]. Values may have their own head size, as in MLA."""
    if options.window is not None and options.window >= documents.longest:
        options = replace(options, window=None)
    device_type = query_THD.device.type
    dtype = value_TGD.dtype
    if torch.amp.is_autocast_available(device_type) and torch.is_autocast_enabled(device_type):
        dtype = torch.get_autocast_dtype(device_type)
    value_size = value_TGD.shape[-1]
    head_size = max(query_THD.shape[-1], value_size)  # fused kernels need one head size
    inputs = [_pad_heads(tensor.to(dtype), head_size) for tensor in (query_THD, key_TGD, value_TGD)]
    out_THD = _run_kernel(inputs, sinks_H, documents, options)
    return out_THD if value_size == head_size else out_THD[..., :value_size]


def _pad_heads(tensor: Tensor, size: int) -> Tensor:
    return tensor if tensor.shape[-1] == size else F.pad(tensor, (0, size - tensor.shape[-1]))


def _run_kernel(
    inputs: Sequence[Tensor], sinks_H: Tensor | None, documents: Documents, options: ScoreOptions
) -> Tensor:
    query_THD, key_TGD, value_TGD = inputs
    # FlashAttention treats documents of a single token as decoding, and rearranges the heads for it.
    suits_flash = options.softcap is None and documents.longest > 1
    suits_sdpa = options.softcap is None and options.window is None and sinks_H is None
    kernel: flash.FlashKernel | BlockwiseKernel
    if suits_flash and flash.is_available(query_THD, key_TGD, value_TGD, options.dropout):
        kernel = flash.FlashKernel(documents, options)
    elif suits_sdpa and query_THD.is_cpu:
        return unpadded_sdpa(inputs, documents.lengths, options)
    elif suits_sdpa:
        return bucketed_sdpa(inputs, documents, options)
    elif options.dropout:
        return _masked_documents(inputs, sinks_H, documents, options)
    else:
        kernel = BlockwiseKernel(documents, options)
    out_THD: Tensor = _KernelAttention.apply(kernel, sinks_H, *(tensor.contiguous() for tensor in inputs))
    return out_THD


def _masked_documents(
    inputs: Sequence[Tensor], sinks_H: Tensor | None, documents: Documents, options: ScoreOptions
) -> Tensor:
    """Build the score matrix of each document, for options that no kernel on this device combines with dropout."""
    parts = [tensor.transpose(0, 1).unsqueeze(0).split(documents.lengths, dim=2) for tensor in inputs]
    outputs = []
    for (start, end), query, key, value in zip(pairwise(documents.offsets), *parts, strict=True):
        visible = documents.visible(slice(start, end), slice(start, end), options.window)
        outputs.append(masked_attention(query, key, value, sinks_H, visible, options).squeeze(0))
    return torch.cat(outputs)


class _KernelAttention(torch.autograd.Function):
    """Differentiates a kernel, and adds attention sinks to it.

    A sink only enlarges the softmax's denominator, so it rescales the output and changes the logsumexp. A kernel's
    backward pass derives everything from these two tensors, so with their corrected values it is exact for sinks too.
    """

    @staticmethod
    def forward(
        ctx: Any, kernel: flash.FlashKernel | BlockwiseKernel, sinks_H: Tensor | None, *inputs: Tensor
    ) -> Tensor:
        with maybe_autocast(inputs[0].device.type, enabled=False):
            out_THD, logsumexp_HT, *state = kernel.forward(*inputs)
        if sinks_H is not None:
            sinks_H1 = sinks_H.to(logsumexp_HT.dtype).unsqueeze(1)
            out_THD.mul_((logsumexp_HT - sinks_H1).sigmoid_().T.unsqueeze(2))
            logsumexp_HT = torch.logaddexp(logsumexp_HT, sinks_H1)
        ctx.kernel = kernel
        ctx.save_for_backward(sinks_H, *inputs, out_THD, logsumexp_HT, *state)
        return out_THD

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad_THD: Tensor) -> Any:
        sinks_H, *saved = ctx.saved_tensors
        grad_sinks_H = None
        if ctx.needs_input_grad[1]:
            _query, _key, _value, out_THD, logsumexp_HT, *_state = saved
            weights_HT = (sinks_H.unsqueeze(1) - logsumexp_HT).exp_()
            mean_TH = (grad_THD.to(logsumexp_HT.dtype) * out_THD).sum(2)
            grad_sinks_H = -(weights_HT * mean_TH.T).sum(1)
        with maybe_autocast(grad_THD.device.type, enabled=False):
            return None, grad_sinks_H, *ctx.kernel.backward(grad_THD.contiguous(), *saved)
