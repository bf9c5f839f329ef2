"""Squared norms of long vectors in fp64, without an fp64 copy of the whole vector."""

from __future__ import annotations

import torch

from moe_fragment.codecs.chunks import chunks

CHUNK = 1 << 15
"""Number of elements converted to fp64 at a time on a CPU: 256 KiB, which fits in cache."""


class SquareNorms:
    """Accumulates the squared L2 norms of `count` vectors that arrive in parts, in fp64 in a fixed order.

    On a CPU, the result does not depend on the parts' lengths if all but the last are multiples of `CHUNK`.
    """

    def __init__(self, count: int, device: torch.device) -> None:
        self._terms: list[list[float]] = [[] for _ in range(count)]
        on_host = device.type == "cpu"
        self._wide = torch.empty(CHUNK if on_host else 0, dtype=torch.float64)
        # Reading each term from an accelerator would wait for its kernels.
        self._on_device = None if on_host else torch.zeros(count, dtype=torch.float64, device=device)

    def add(self, index: int, part: torch.Tensor) -> None:
        """Add the next 1-D part of vector number `index`."""
        if self._on_device is not None:
            for _, chunk in chunks(part):
                wide = chunk.double()
                self._on_device[index].add_(wide.dot(wide))
                del wide  # or two chunks would be allocated at once
            return
        terms, wide = self._terms[index], self._wide
        whole, rest = divmod(part.numel(), CHUNK)
        *full, last = part.split_with_sizes([CHUNK] * whole + [rest])
        terms += [wide.copy_(chunk).dot(wide).item() for chunk in full]
        if rest:
            terms.append(wide[:rest].copy_(last).dot(wide[:rest]).item())

    def totals(self) -> list[float]:
        """Return the squared norm of each vector."""
        if self._on_device is not None:
            return self._on_device.tolist()
        return [float(sum(terms)) for terms in self._terms]


def square_norm(vector: torch.Tensor) -> float:
    """Return the squared L2 norm of a 1-D tensor, accumulated in fp64 in a fixed order."""
    norms = SquareNorms(1, vector.device)
    norms.add(0, vector.detach())
    return norms.totals()[0]
