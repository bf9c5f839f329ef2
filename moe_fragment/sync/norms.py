"""Squared norms of long vectors in fp64, without an fp64 copy of the whole vector."""

from __future__ import annotations

import torch

CHUNK = 1 << 15
"""Number of elements converted to fp64 at a time: 256 KiB, which fits in cache."""


def square_norm(vector: torch.Tensor) -> float:
    """Return the squared L2 norm of a 1-D tensor, accumulated in fp64 in a fixed order."""
    chunks = (chunk.double() for chunk in vector.split(CHUNK))
    return float(sum(float(torch.dot(chunk, chunk)) for chunk in chunks))
