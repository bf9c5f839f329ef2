"""Keeps `scaled_dot_product_attention` (SDPA) from selecting its cuDNN backend, which PyTorch prefers on H100 and B200.

cuDNN builds an execution plan for every new shape, and shapes vary with padded batches, documents and each generated
token. On B200, it also decodes wrong tokens for models with fewer than 8 key/value heads
(https://github.com/pytorch/pytorch/issues/193893). FlashAttention or the memory-efficient kernel runs instead.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch


@contextmanager
def avoid_cudnn_attention() -> Iterator[None]:
    """Disable the cuDNN backend in this process during the block, unless the user has selected backends.

    A block with a forward pass must also contain its backward pass, because activation checkpointing has to recompute
    attention with the same backend.
    """
    if _has_selected_backends():
        yield
        return
    torch.backends.cuda.enable_cudnn_sdp(False)
    try:
        yield
    finally:
        torch.backends.cuda.enable_cudnn_sdp(True)


def _has_selected_backends() -> bool:
    """Return whether any backend is disabled. The priority order shows no choice, because PyTorch changes it itself."""
    return not (
        torch.backends.cuda.cudnn_sdp_enabled()
        and torch.backends.cuda.flash_sdp_enabled()
        and torch.backends.cuda.mem_efficient_sdp_enabled()
        and torch.backends.cuda.math_sdp_enabled()
        # `sdpa_kernel` disables this backend for extensions even if it lists the four above.
        and torch._C._get_overrideable_sdp_enabled()
    )
