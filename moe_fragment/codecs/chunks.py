"""Splits long vectors into chunks, so that temporary buffers stay small and in the CPU's cache."""

from __future__ import annotations

import functools
import math
from collections.abc import Iterator

import torch

CHUNK_ELEMENTS = 1 << 18
"""Smaller chunks spend more time dispatching operators, and larger ones miss the cache.

It must be a multiple of `moe_fragment.sync.norms.CHUNK`, so that results do not depend on it.
"""
ACCELERATOR_CHUNK_ELEMENTS = 1 << 24
"""An accelerator pays kernel launches for each chunk, so its chunks only bound each fp32 buffer, to 64 MiB."""


def chunk_size(size: int, device: torch.device, block: int | None = None) -> int:
    """Return how many of a vector's `size` elements to process at a time, without splitting a `block` of elements.

    A chunk exceeds the device's usual size only if eight blocks do, and then has at most eight blocks.
    """
    usual = CHUNK_ELEMENTS if device.type == "cpu" else ACCELERATOR_CHUNK_ELEMENTS
    unit = math.lcm(8, block or 1)  # eight codes of any width fill whole bytes
    return max(1, min(max(unit, usual - usual % unit), size))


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


@functools.lru_cache(maxsize=256)
def scalar(value: float, dtype: torch.dtype = torch.float32) -> torch.Tensor:
    """Return `value` as a shared, read-only operand for arithmetic with tensors of `dtype` on any device.

    PyTorch converts a Python number in every call, which can take longer than the operation on a chunk.
    """
    return torch.tensor(value, dtype=dtype, device="cpu")
