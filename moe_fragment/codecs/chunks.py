"""Splits long vectors into chunks, so that temporary buffers stay small and in the CPU's cache."""

from __future__ import annotations

import math
from collections.abc import Iterator

import torch

CHUNK_ELEMENTS = 1 << 18
"""Smaller chunks spend more time dispatching operators, and larger ones miss the cache.

It must be a multiple of `moe_fragment.sync.norms.CHUNK`, so that results do not depend on it.
"""


def chunk_size(size: int, device: torch.device, block: int | None = None) -> int:
    """Return how many of a vector's `size` elements to process at a time, without splitting a `block` of elements.

    An accelerator takes the whole vector, because each chunk would cost it kernel launches.
    """
    step = math.lcm(CHUNK_ELEMENTS, block or 1) if device.type == "cpu" else size
    return max(1, min(step, size))


def chunks(vector: torch.Tensor, step: int | None = None) -> Iterator[tuple[slice, torch.Tensor]]:
    """Yield `(span, vector[span])` for consecutive spans of `step` elements. The default step is `chunk_size`."""
    size = len(vector)
    step = step or chunk_size(size, vector.device)
    for start in range(0, size, step):
        span = slice(start, min(start + step, size))
        yield span, vector[span]


def chunk_buffer(vector: torch.Tensor) -> torch.Tensor:
    """Allocate an uninitialized tensor that can hold any chunk of `chunks(vector)`."""
    return vector.new_empty(chunk_size(len(vector), vector.device))
