"""Keeps `scaled_dot_product_attention` (SDPA) from selecting its cuDNN backend, which PyTorch prefers on H100 and B200.

cuDNN builds an execution plan for every new shape, and shapes vary with padded batches, documents and each generated
token. On B200, it also decodes wrong tokens for models with fewer than 8 key/value heads
(https://github.com/pytorch/pytorch/issues/193893). FlashAttention or the memory-efficient kernel runs instead.

A compiled block that trains on plain text has neither problem, and leaves the choice to PyTorch.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch.nn.attention import SDPBackend

ALL_BACKENDS = [
    SDPBackend.CUDNN_ATTENTION,
    SDPBackend.FLASH_ATTENTION,
    SDPBackend.EFFICIENT_ATTENTION,
    SDPBackend.MATH,
]
_is_avoiding_cudnn = False


@contextmanager
def avoid_cudnn_attention() -> Iterator[None]:
    """Disable the cuDNN backend in this process during the block, unless the user has selected backends.

    A block with a forward pass must also contain its backward pass, because activation checkpointing has to recompute
    attention with the same backend.
    """
    global _is_avoiding_cudnn
    if not torch.backends.cuda.cudnn_sdp_enabled() or _has_selected_backends():
        yield
        return
    torch.backends.cuda.enable_cudnn_sdp(False)
    _is_avoiding_cudnn = True
    try:
        yield
    finally:
        _is_avoiding_cudnn = False
        torch.backends.cuda.enable_cudnn_sdp(True)


def is_avoiding_cudnn() -> bool:
    """Return whether the cuDNN backend is disabled only by `avoid_cudnn_attention`, and not by the user."""
    return _is_avoiding_cudnn and not _has_selected_backends()


def _has_selected_backends() -> bool:
    """Return whether a backend other than cuDNN is disabled. The priority order is no sign: PyTorch changes it."""
    return not (
        torch.backends.cuda.flash_sdp_enabled()
        and torch.backends.cuda.mem_efficient_sdp_enabled()
        and torch.backends.cuda.math_sdp_enabled()
        # `sdpa_kernel` disables this backend for extensions even if it lists `ALL_BACKENDS`.
        and torch._C._get_overrideable_sdp_enabled()
    )
