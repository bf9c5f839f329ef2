"""What a syncer serves: passed on from one to the next, and kept in the checkpoints of the cluster that hosts it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import torch

from moe_fragment.sync.rail_vector import RailVector
from moe_fragment.sync.state import SERVED, SERVED_VELOCITY, Reader, StoredPiece, pieces_of, read_interval


@dataclass(frozen=True)
class Served:
    """Global copies of one rail's interval of every fragment.

    Attributes:
        weights, velocities: fp32; merges replace these tensors and never change them. No velocity before the first
            merge, or without momentum.
        counts: int64 [C], how many sequences each cluster had read when it pushed what the copy has of it.
    """

    weights: list[torch.Tensor]
    velocities: list[torch.Tensor | None]
    counts: list[torch.Tensor]

    def state(self, index: int, vector: RailVector) -> Iterator[StoredPiece]:
        """What a checkpoint must hold of a fragment, besides the counts."""
        yield from pieces_of(vector, SERVED, self.weights[index])
        if (velocity := self.velocities[index]) is not None:
            yield from pieces_of(vector, SERVED_VELOCITY, velocity)

    @staticmethod
    def restore(
        vectors: Sequence[RailVector],
        read: Reader,
        holds: Callable[[str, str], bool],
        counts: Callable[[], torch.Tensor],
    ) -> Served | None:
        """Inverse of `state`; None if the checkpoint is of a cluster that served nothing.

        Args:
            vectors: the fragments.
            read: of the checkpoint.
            holds: whether it has anything of a kind of a parameter.
            counts: gives them, int64 [F, C].
        """

        def stored(kind: str, vector: RailVector) -> torch.Tensor | None:
            held = any(holds(kind, name) for name in vector.vector.starts)
            return read_interval(vector, kind, read) if held else None

        weights = [served for vector in vectors if (served := stored(SERVED, vector)) is not None]
        if not weights:
            return None
        return Served(weights, [stored(SERVED_VELOCITY, vector) for vector in vectors], list(counts()))
