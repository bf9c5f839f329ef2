"""Measures and scales a subset of a rank's gradients, with a number of operators that depends only on its size."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch

from moe_fragment.sync.canonical import FlatRun
from moe_fragment.sync.norms import square_sum
from moe_fragment.sync.sharded_state import Shard


class BufferRanges:
    """The ranges that some shards occupy in a rank's flat buffers. Adjacent shards form one range."""

    def __init__(self, shards: Iterable[Shard | FlatRun]) -> None:
        self._ranges: list[tuple[int, int, int]] = []
        """The buffer index, start and end of each range."""
        for shard in sorted(shards, key=lambda shard: (shard.flat, shard.position)):
            start = shard.position
            if self._ranges:
                flat, _, end = self._ranges[-1]
                if flat == shard.flat and end == start:
                    _, start, _ = self._ranges.pop()
            self._ranges.append((shard.flat, start, shard.position + shard.size))

    def views(self, flats: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Return each range as a view of the 1-D buffers `flats`."""
        return [flats[flat].detach()[start:end] for flat, start, end in self._ranges]

    def scale(self, flats: Sequence[torch.Tensor], factor: float) -> None:
        """Multiply the ranges of `flats` by `factor` in place."""
        if self._ranges:
            torch._foreach_mul_(self.views(flats), factor)


def squared_norms(flats: Sequence[torch.Tensor], *subsets: BufferRanges) -> list[float]:
    """Return the squared L2 norm of each subset of `flats`. Waits for the device at most once."""
    views = [subset.views(flats) for subset in subsets]
    device = next((parts[0].device for parts in views if parts), torch.device("cpu"))
    return torch.stack([square_sum(parts, device) for parts in views]).tolist()
