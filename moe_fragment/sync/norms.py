"""Squared norms of long vectors.

Gradients are measured in every step, by `square_sum` in one pass. The updates of outer steps are measured in fp64, by
`SquareNorms`, because their checks must tell a huge value from one that is not finite.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

from moe_fragment.codecs.chunks import chunks

CHUNK = 1 << 15
"""Number of elements that a CPU measures at a time. They fit in its cache in fp64, and their fp32 sum is accurate."""
_ACCELERATOR_CHUNK = 1 << 28


def square_sum(parts: Sequence[torch.Tensor], device: torch.device) -> torch.Tensor:
    """Return the sum of the squares of 1-D tensors on `device`, as an fp64 scalar, without a copy or a wait.

    Only the chunks' norms are added in fp64, so the result is infinite if one of them exceeds 1e19.
    """
    size = CHUNK if device.type == "cpu" else _ACCELERATOR_CHUNK
    pieces = [piece for part in parts if len(part) for piece in part.detach().split(size)]
    if not pieces:
        return torch.zeros((), dtype=torch.float64, device=device)
    norms = torch.stack(torch._foreach_norm(pieces)).double()
    return norms.dot(norms)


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
