"""Avoids copies of the gradients that DeepSpeed accumulates itself: under ZeRO-3, with offloading, or in 16 bits.

A temporary copy of a whole flat buffer would set a rank's peak memory, and a kernel per parameter slows LoRA down.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from moe_fragment.sync.batched_copies import batched_by_size, concatenate

_BATCH_BYTES = 1 << 24
"""The most bytes of gradients that are concatenated to convert them with one kernel."""


def join_gradients(parts: Sequence[torch.Tensor], dtype: torch.dtype) -> torch.Tensor:
    """Concatenate tensors into a 1-D tensor of `dtype`. The result is a view if they are adjacent in one buffer."""
    first = parts[0]
    storage, end = first.untyped_storage().data_ptr(), first.storage_offset()
    for part in parts:
        is_next = part.untyped_storage().data_ptr() == storage and part.storage_offset() == end
        if not (is_next and part.is_contiguous() and part.dtype == dtype):
            return _concatenate_as(parts, dtype)
        end += part.numel()
    return first.as_strided((end - first.storage_offset(),), (1,))


def _concatenate_as(parts: Sequence[torch.Tensor], dtype: torch.dtype) -> torch.Tensor:
    joined = parts[0].new_empty(sum(part.numel() for part in parts), dtype=dtype)
    start = 0
    for batch in batched_by_size(parts, 0 if joined.is_cpu else _BATCH_BYTES):
        values = concatenate([part.reshape(-1) for part in batch], joined.device)
        joined[start : start + len(values)].copy_(values)
        start += len(values)
    return joined


def skip_gradient_norm(engine: Any) -> None:
    """Keep ZeRO from converting all gradients to fp64 for their norm. The fleet has measured and clipped them."""
    if hasattr(engine.optimizer, "get_grad_norm_direct"):
        engine.optimizer.get_grad_norm_direct = lambda *_, **__: torch.zeros((), device=engine.device)
