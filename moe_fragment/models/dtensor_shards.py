"""Locates this rank's shard of a parameter that `fully_shard` has turned into a `DTensor`."""

from __future__ import annotations

import math
from typing import Any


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
