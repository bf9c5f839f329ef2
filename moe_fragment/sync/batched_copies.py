"""Copies many tensors between an accelerator and the host with few kernels and few waits."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

import torch

from moe_fragment.codecs import HostCopy, host_empty

STAGING_BYTES = 1 << 26
"""The most bytes that `to_host` copies at a time, unless one tensor is larger."""


def batched_by_size(tensors: Iterable[torch.Tensor], limit_bytes: int) -> Iterator[list[torch.Tensor]]:
    """Group consecutive tensors into lists of at most `limit_bytes`. A larger tensor gets a list of its own."""
    batch: list[torch.Tensor] = []
    size_bytes = 0
    for tensor in tensors:
        if batch and size_bytes + tensor.nbytes > limit_bytes:
            yield batch
            batch = []
            size_bytes = 0
        batch.append(tensor)
        size_bytes += tensor.nbytes
    if batch:
        yield batch


def to_host(tensors: Iterable[torch.Tensor]) -> Iterator[torch.Tensor]:
    """Yield a new CPU copy of each contiguous tensor, and wait for the accelerator once per `STAGING_BYTES`.

    The tensors may differ in dtype, and some may already be on the host. The copies are not pinned.
    """
    for batch in batched_by_size(tensors, STAGING_BYTES):
        raw = [tensor.detach().reshape(-1).view(torch.uint8) for tensor in batch if not tensor.is_cpu]
        parts = iter(HostCopy.of(torch.cat(raw)).wait().split([*map(len, raw)]) if raw else ())
        for tensor in batch:
            if tensor.is_cpu:
                yield tensor.detach().clone()
            else:
                yield next(parts).clone().view(tensor.dtype).view(tensor.shape)


def concatenate(parts: Sequence[torch.Tensor], device: torch.device) -> torch.Tensor:
    """Concatenate 1-D tensors on `device`, without waiting for those that come from the host.

    A single part that is already on the device is returned without a copy.
    """
    if device.type != "cpu" and (on_host := [part for part in parts if part.is_cpu]):
        sizes = [len(part) for part in on_host]
        staged = torch.cat(on_host, out=host_empty((sum(sizes),), on_host[0].dtype, device))
        uploaded = staged.to(device, non_blocking=True)
        if len(on_host) == len(parts):
            return uploaded
        pieces = iter(uploaded.split(sizes))
        parts = [next(pieces) if part.is_cpu else part for part in parts]
    parts = [part.to(device) for part in parts]
    return parts[0] if len(parts) == 1 else torch.cat(parts)


def scatter(values: torch.Tensor, parts: Sequence[torch.Tensor], *, non_blocking: bool = False) -> None:
    """Copy consecutive ranges of the 1-D tensor `values` into `parts`, with one transfer per device.

    Pass `non_blocking` only if `values` is on the host and will not be modified afterwards.
    """
    if len(parts) == 1:
        parts[0].copy_(values, non_blocking=non_blocking)
        return
    indices_by_device = defaultdict(list)
    for index, part in enumerate(parts):
        indices_by_device[part.device].append(index)
    for device, indices in indices_by_device.items():
        sources = values.to(device, non_blocking=non_blocking).split([*map(len, parts)])
        torch._foreach_copy_([parts[index] for index in indices], [sources[index] for index in indices])
