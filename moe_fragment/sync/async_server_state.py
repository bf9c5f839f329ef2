"""What a syncer serves: passed on from one to the next, and kept in the checkpoints of the cluster that hosts it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import torch

from moe_fragment.sync.rail_vector import RailVector
from moe_fragment.sync.state import (
    SERVED,
    SERVED_VELOCITY,
    Reader,
    StoredPiece,
    read_interval,
    split_interval,
)


@dataclass(frozen=True)
class ServerState:
    """The parameter server's state for one rail's interval of every fragment; saved in its host's checkpoints.

    Attributes:
        weights, velocities: global weights and outer momentum, fp32. Outer steps replace these tensors and never modify
            them. A velocity is None before the first outer step or without momentum.
        counts: each cluster's data position at its latest push included in the weights, int64 [C].
    """

    weights: list[torch.Tensor]
    velocities: list[torch.Tensor | None]
    counts: list[torch.Tensor]

    def state(self, index: int, vector: RailVector) -> Iterator[StoredPiece]:
        """Yield the global weights and momentum of fragment `index` for a checkpoint."""
        yield from split_interval(vector, SERVED, self.weights[index])
        if (velocity := self.velocities[index]) is not None:
            yield from split_interval(vector, SERVED_VELOCITY, velocity)

    @staticmethod
    def restore(
        vectors: Sequence[RailVector],
        read: Reader,
        holds: Callable[[str, str], bool],
        counts: Callable[[], torch.Tensor],
    ) -> ServerState | None:
        """Load the server's state from a checkpoint, or return None if that cluster did not host the server."""

        def stored(kind: str, vector: RailVector) -> torch.Tensor | None:
            held = any(holds(kind, name) for name in vector.vector.starts)
            return read_interval(vector, kind, read) if held else None

        weights = [served for vector in vectors if (served := stored(SERVED, vector)) is not None]
        if not weights:
            return None
        return ServerState(weights, [stored(SERVED_VELOCITY, vector) for vector in vectors], list(counts()))
