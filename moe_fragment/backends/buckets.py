"""Runs a collective on many tensors with few calls."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

import torch

from moe_fragment.sync.batched_copies import batched_by_size

BUCKET_BYTES = 25 * 2**20
"""Small tensors are concatenated up to this size for one collective. The value is DDP's default."""


@torch.no_grad()
def run_in_buckets(collective: Callable[[torch.Tensor], object], tensors: Sequence[torch.Tensor]) -> None:
    """Apply an in-place collective to every tensor, concatenating small tensors into one call."""
    for bucket in _buckets(tensors):
        if len(bucket) == 1 and bucket[0].is_contiguous():
            collective(bucket[0].detach())
            continue
        packed = torch.cat([tensor.reshape(-1) for tensor in bucket])
        collective(packed)
        for tensor, part in zip(bucket, packed.split([tensor.numel() for tensor in bucket]), strict=True):
            tensor.copy_(part.view_as(tensor))


def _buckets(tensors: Sequence[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    for dtype in sorted({tensor.dtype for tensor in tensors}, key=str):
        yield from batched_by_size((tensor for tensor in tensors if tensor.dtype == dtype), BUCKET_BYTES)
