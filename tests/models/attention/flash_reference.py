"""A CPU implementation of PyTorch's variable-length FlashAttention operators, with the CUDA kernel's conventions.

Like that kernel, the backward pass takes the softmax's statistics from `out` and `logsumexp`.
"""

from __future__ import annotations

from contextlib import contextmanager
from unittest import mock

import torch

from moe_fragment.models.attention import flash


def _per_head(tensor, heads):
    assert tensor.is_contiguous()
    return tensor.repeat_interleave(heads // tensor.shape[1], dim=1).transpose(0, 1)


def _scores(query, key, arguments, *, scale, window_size_left, window_size_right):
    offsets, key_offsets, longest, longest_key, dropout, is_causal = arguments[:6]
    assert offsets.dtype == key_offsets.dtype == torch.int32
    assert offsets[-1] == key_offsets[-1] == query.shape[1]
    assert longest == longest_key == offsets.diff().max()
    assert not dropout
    document = torch.repeat_interleave(offsets.diff())
    distance = torch.arange(len(document)).unsqueeze(1) - torch.arange(len(document))
    visible = document.unsqueeze(1) == document
    if is_causal:
        window_size_right = 0
    if window_size_right >= 0:
        visible &= -distance <= window_size_right
    if window_size_left >= 0:
        visible &= distance <= window_size_left
    return (query @ key.mT * scale).where(visible, -torch.inf)


def _forward(query, key, value, *arguments, **options):
    assert query.shape[2] == key.shape[2] == value.shape[2]
    heads = query.shape[1]
    scores = _scores(_per_head(query, heads), _per_head(key, heads), arguments, **options)
    out = (scores.softmax(-1) @ _per_head(value, heads)).transpose(0, 1).contiguous()
    return out, scores.logsumexp(-1), torch.empty(2), torch.empty(()), torch.empty(0)


def _backward(grad, query, key, value, out, logsumexp, *arguments, **options):
    heads = query.shape[1]
    groups = key.shape[1]
    assert logsumexp.is_contiguous()
    grad, query, key, value, out = (_per_head(tensor, heads) for tensor in (grad, query, key, value, out))
    weights = (_scores(query, key, arguments, **options) - logsumexp.unsqueeze(2)).exp()
    grad_scores = weights * (grad @ value.mT - (grad * out).sum(2, keepdim=True)) * options["scale"]
    grad_key = (grad_scores.mT @ query).unflatten(0, (groups, -1)).sum(1)
    grad_value = (weights.mT @ grad).unflatten(0, (groups, -1)).sum(1)
    return tuple(tensor.transpose(0, 1) for tensor in (grad_scores @ key, grad_key, grad_value))


@contextmanager
def flash_on_cpu():
    """Make attention take its GPU path on the CPU. Yield a mock that counts the launches of the forward kernel."""
    forward = mock.Mock(side_effect=_forward)
    with (
        torch.library._scoped_library("aten", "IMPL") as library,
        mock.patch.object(flash, "is_available", return_value=True),
    ):
        library.impl("_flash_attention_forward", forward, "CPU")
        library.impl("_flash_attention_backward", _backward, "CPU")
        yield forward
