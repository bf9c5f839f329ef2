"""Which cluster of a chain holds which layers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from moe_fragment.placement import Placement


@dataclass(frozen=True)
class Cut:
    """The same on all ranks of the fleet; sequences are in the order of the chain."""

    members: tuple[int, ...]
    """Indices of the clusters that hold layers."""
    layers: tuple[int, ...]
    """How many decoder layers each holds."""
    behind: tuple[int, ...]
    """See `planning.chain.behind`."""

    def held(self, cluster: int) -> range:
        """Its decoder layers."""
        at = self.members.index(cluster)
        return range(sum(self.layers[:at]), sum(self.layers[: at + 1]))

    def pieces(self, cluster: int) -> range:
        """Its part of `stages.pieces`."""
        return pieces_of(self.held(cluster), sum(self.layers))

    def neighbours(self, cluster: int) -> tuple[int | None, int | None]:
        """The clusters before and after it; None at an end of the chain."""
        row = [None, *self.members, None]
        at = row.index(cluster)
        return row[at - 1], row[at + 1]

    def by_name(self, names: Sequence[str]) -> dict[str, int]:
        """Decoder layers of each member, as recipes and manifests have it."""
        return {names[cluster]: count for cluster, count in zip(self.members, self.layers, strict=True)}

    def placement(self, names: Sequence[str], num_experts: int, layers: Sequence[int]) -> Placement:
        """All experts of each of these layers where the layer is."""
        return Placement(
            clusters=tuple(names),
            num_experts=num_experts,
            layers={
                layer: tuple(
                    tuple(range(num_experts)) if at in self.members and layer in self.held(at) else ()
                    for at in range(len(names))
                )
                for layer in layers
            },
        )

    def outline(self, names: Sequence[str]) -> str:
        """Who holds what, for people."""
        said = []
        for cluster, more in zip(self.members, self.behind, strict=True):
            held = self.held(cluster)
            what = f"layers {held[0]} to {held[-1]}" if len(held) > 1 else f"layer {held[0]}"
            early = f" and goes {more} micro-batch{'es' * (more > 1)} ahead" if more else ""
            said.append(f"{names[cluster]} holds {what}{early}")
        return f"a chain: {'; '.join(said)}"


def pieces_of(held: range, layers: int) -> range:
    """Some of a model's layers as `stages.pieces`: the embedding goes with the first, norm and head with the last."""
    return range(held.start + 1 if held.start else 0, held.stop + (1 if held.stop < layers else 3))
