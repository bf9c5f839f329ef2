"""Fused attention. For an unknown device, torch would store all attention scores, which no GPU kernel does."""

from __future__ import annotations

import torch

_LIBRARY = torch.library.Library("aten", "IMPL")


def register() -> None:
    """Make `scaled_dot_product_attention` one operator on the simulated accelerator."""
    for key in ("AutogradPrivateUse1", "PrivateUse1"):
        _LIBRARY.impl("scaled_dot_product_attention", _attention, key)


def _attention(
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    mask: torch.Tensor | None = None,
    dropout_p: float = 0.0,
    is_causal: bool = False,
    *,
    scale: float | None = None,
    enable_gqa: bool = False,
) -> torch.Tensor:
    if mask is not None and mask.dtype == torch.bool:
        mask = torch.where(mask, 0.0, query.new_full((), -torch.inf))
    operands = (query, key, value)
    is_dense = all(tensor.dim() == 4 and tensor.numel() and tensor.stride(-1) == 1 for tensor in operands)
    has_plain_mask = mask is None or (mask.dim() in (2, 4) and not mask.requires_grad)
    if is_dense and has_plain_mask and not dropout_p and query.shape[-1] == value.shape[-1]:
        output, _ = torch._scaled_dot_product_flash_attention_for_cpu(
            *operands, is_causal=is_causal, attn_mask=mask, scale=scale
        )
    else:
        output, _ = torch._scaled_dot_product_attention_math(
            *operands, mask, dropout_p, is_causal, scale=scale, enable_gqa=enable_gqa
        )
    return output
