"""Locates this rank's shard of a parameter that `fully_shard` has turned into a `DTensor`."""

from __future__ import annotations

import math
from typing import Any

import torch
from torch.distributed.tensor import DTensor


def shard_bounds(parameter: Any) -> tuple[int, range]:
    """Return the sharded dimension, and this rank's indices along it.

    FSDP divides the dimension as `torch.chunk` does, so the last ranks may get fewer indices or none.
    """
    mesh = parameter.device_mesh
    dim = parameter.placements[-1].dim
    length = parameter.shape[dim]
    chunk = math.ceil(length / mesh.size(mesh.ndim - 1))
    start = min(length, chunk * mesh.get_local_rank(mesh.ndim - 1))
    return dim, range(start, min(length, start + chunk))


def element_ranges(parameter: Any) -> list[range]:
    """Return the ranges of the flattened parameter whose concatenation is this rank's flattened shard."""
    dim, indices = shard_bounds(parameter)
    stride = parameter.shape[dim + 1 :].numel()
    block = parameter.shape[dim] * stride
    return [
        range(outer * block + indices.start * stride, outer * block + indices.stop * stride)
        for outer in range(parameter.shape[:dim].numel())
    ]


def local_shard(parameter: Any, whole: torch.Tensor) -> torch.Tensor:
    """Return a copy of this rank's part of `whole`, which has the parameter's unsharded shape."""
    dim, indices = shard_bounds(parameter)
    return whole.narrow(dim, indices.start, len(indices)).clone(memory_format=torch.contiguous_format)


def sharded_like(parameter: Any, local: torch.Tensor) -> torch.Tensor:
    """Return a `DTensor` with the layout of `parameter`, whose shard on this rank is `local`."""
    return DTensor.from_local(
        local.contiguous(),
        parameter.device_mesh,
        parameter.placements,
        shape=parameter.shape,
        stride=parameter.stride(),
    )
