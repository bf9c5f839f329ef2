"""Squared norms of long vectors in fp64, without an fp64 copy of the whole vector."""

from __future__ import annotations

import torch

CHUNK = 1 << 15
"""Number of elements converted to fp64 at a time: 256 KiB, which fits in cache."""


class SquareNorms:
    """Accumulates the squared L2 norms of `count` vectors that arrive in parts, in fp64 in a fixed order.

    The result does not depend on the parts' lengths if all but the last are multiples of `CHUNK`.
    """

    def __init__(self, count: int, device: torch.device) -> None:
        self._terms: list[list[float]] = [[] for _ in range(count)]
        self._wide = torch.empty(CHUNK, dtype=torch.float64, device=device)

    def add(self, index: int, part: torch.Tensor) -> None:
        """Add the next 1-D part of vector number `index`."""
        for chunk in part.split(CHUNK):
            wide = self._wide if chunk.numel() == CHUNK else self._wide[: chunk.numel()]
            self._terms[index].append(wide.copy_(chunk).dot(wide).item())

    def totals(self) -> list[float]:
        """Return the squared norm of each vector."""
        return [float(sum(terms)) for terms in self._terms]


def square_norm(vector: torch.Tensor) -> float:
    """Return the squared L2 norm of a 1-D tensor, accumulated in fp64 in a fixed order."""
    norms = SquareNorms(1, vector.device)
    norms.add(0, vector.detach())
    return norms.totals()[0]
