"""Runs a collective on many tensors with few calls."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

import torch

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
    bucket: list[torch.Tensor] = []
    size_bytes = 0
    for tensor in sorted(tensors, key=lambda tensor: str(tensor.dtype)):
        if bucket and (tensor.dtype != bucket[0].dtype or size_bytes + tensor.nbytes > BUCKET_BYTES):
            yield bucket
            bucket = []
            size_bytes = 0
        bucket.append(tensor)
        size_bytes += tensor.nbytes
    if bucket:
        yield bucket
