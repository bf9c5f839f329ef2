"""Plans from which pieces each cluster of a fleet gets a state."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import chain

from moe_fragment.catalog.parts import Parts
from moe_fragment.catalog.pieces import Kind, Piece
from moe_fragment.catalog.states import Source, State, cover


@dataclass(frozen=True, kw_only=True)
class Fleet:
    """The clusters that are about to train."""

    clusters: tuple[str, ...]
    """All clusters of the topology, connected or not."""
    needs: Mapping[str, Parts]
    """The parts that each cluster to be restored holds under the fleet's placement."""
    layout: str
    """See `Contents.layout`."""
    base: str = ""
    """See `Identity.base`."""
    is_pipeline: bool = False


@dataclass(frozen=True, kw_only=True)
class Assignment:
    """The sources of one cluster's training state."""

    sources: list[Source]
    """The first one also supplies the trunk, the buffers and the data positions."""
    is_direct: bool = False
    """Whether the only source is the cluster's own checkpoint, which it can load as it is."""
    initial: Parts = 0
    """The parts that no piece holds."""
    user_state: Piece | None = None
    """The cluster's newest checkpoint, if that has objects that the user registered."""

    @property
    def pieces(self) -> list[Piece]:
        """All pieces that are read."""
        pieces = [source.piece for source in self.sources]
        return pieces if self.user_state is None else [*pieces, self.user_state]

    def keeps_evaluation(self, state: State) -> bool:
        """Return whether the parts that were trained in the step of `state` are restored as they were evaluated."""
        pieces = [source.piece for source in self.sources if source.parts & state.trunk.trained]
        # A checkpoint that has lost its evaluation was itself rebuilt with older parts.
        return all(
            piece.step == state.step and (piece.evaluation is not None or not piece.has_trunk)
            for piece in pieces
        )


def assign(state: State, fleet: Fleet, cluster: str) -> Assignment:
    """Choose the sources of `cluster`. To spread the load, each cluster prefers the next one in ring order."""
    own = state.members.get(cluster)
    if own is not None and own.layout == fleet.layout:
        return Assignment(sources=[Source(own, own.parts)], is_direct=True)
    position = fleet.clusters.index(cluster)
    ring = [*fleet.clusters[position:], *fleet.clusters[:position]]
    distances = {name: distance for distance, name in enumerate(ring)}

    def preference(piece: Piece) -> tuple[bool, bool, int]:
        return piece is not own, piece.kind is Kind.BUCKET, distances.get(piece.cluster, len(ring))

    needed = fleet.needs[cluster] & state.model
    if fleet.is_pipeline != state.trunk.is_pipeline:
        needed = (
            state.model
        )  # layers and experts cut across each other; the transfer selects parameters by name
    # Any member can supply the trunk to a cluster that has none.
    useful = [
        piece for piece in state.members.values() if own is None or piece is own or piece.parts & needed
    ]
    members = sorted(useful, key=preference)
    sources, initial = cover(needed, chain(members, state.copies))
    has_trunk = bool(sources) and (state.trunk.is_pipeline or sources[0].piece is members[0])
    if not has_trunk:
        sources.insert(0, Source(members[0], 0))
    newest = next((piece for piece in state.copies if piece.cluster == cluster and piece.has_trunk), None)
    user_state = newest if newest is not None and newest.has_user_state else None
    return Assignment(sources=sources, initial=initial, user_state=user_state)
