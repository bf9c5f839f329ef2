"""Compares attention over packed documents on the device with masked attention on the CPU.

Shape suffixes: T tokens, H query heads, D head size.
"""

from __future__ import annotations

import torch

from moe_fragment.models.attention import flash
from moe_fragment.models.attention.documents import Documents
from moe_fragment.models.attention.functional import document_attention
from moe_fragment.models.attention.scores import ScoreOptions, masked_attention
from moe_fragment.selftest.worker.comparison import Errors, gradient_error, supported_precisions

_LENGTHS = (150, 1, 37, 64)
_HEADS = 4
_KEY_VALUE_HEADS = 2


def attention_errors(device: torch.device) -> Errors:
    """Yield the errors of Qwen3's and gpt-oss's kinds of attention. Their names say whether FlashAttention ran."""
    yield from _compare("packed documents", device, head_size=128, window=None, has_sinks=False)
    yield from _compare("window and sinks", device, head_size=64, window=16, has_sinks=True)


def _compare(
    case: str, device: torch.device, *, head_size: int, window: int | None, has_sinks: bool
) -> Errors:
    options = ScoreOptions(scale=head_size**-0.5, window=window)
    inputs = [
        torch.randn(sum(_LENGTHS), heads, head_size, requires_grad=True)
        for heads in (_HEADS, _KEY_VALUE_HEADS, _KEY_VALUE_HEADS)
    ]
    if has_sinks:
        inputs.append(torch.randn(_HEADS, requires_grad=True))
    for precision, (dtype, tolerance) in supported_precisions().items():
        moved = [tensor.detach().to(device, dtype).requires_grad_() for tensor in inputs]
        query, key, value = moved[:3]
        sinks_H = moved[3] if has_sinks else None
        actual_THD = document_attention(query, key, value, sinks_H, Documents(_LENGTHS, device), options)
        error = gradient_error([actual_THD, *moved], [_plain_attention(options, *inputs), *inputs])
        usage = "with" if flash.is_available(query, key, value, options.dropout) else "without"
        yield f"{case} in {precision} {usage} FlashAttention", error, tolerance


def _plain_attention(
    options: ScoreOptions,
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    sinks_H: torch.Tensor | None = None,
) -> torch.Tensor:
    visible_TT = torch.block_diag(*(torch.ones(length, length) for length in _LENGTHS)).tril()
    if options.window is not None:
        visible_TT = visible_TT.triu(1 - options.window)
    query, key, value = (tensor.transpose(0, 1).unsqueeze(0) for tensor in (query, key, value))
    return masked_attention(query, key, value, sinks_H, visible_TT.bool(), options).squeeze(0)
