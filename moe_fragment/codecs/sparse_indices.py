"""Decodes and validates the indices of a sparse payload."""

from __future__ import annotations

import torch


def global_indices(offsets: torch.Tensor, block_of: torch.Tensor, block: int, size: int) -> torch.Tensor:
    """Convert block numbers [m] and offsets within those blocks [m] to indices into the vector, int64 [m].

    Raises:
        ValueError: an index is out of range, or the indices are not strictly ascending and could contain duplicates.
    """
    coordinates = block_of * block + offsets
    if len(coordinates) and (offsets.amax() >= block or coordinates[-1] >= size):
        raise ValueError(
            f"corrupt payload: an index is beyond its block of {block} values or the vector of {size} values"
        )
    if (coordinates.diff() <= 0).any():
        raise ValueError("corrupt payload: the indices are not strictly increasing")
    return coordinates
