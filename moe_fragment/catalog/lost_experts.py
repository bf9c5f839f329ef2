"""Tells trained experts that are lost from those that were never saved. Only the latter may start again unasked."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from moe_fragment.catalog.pieces import Catalog
from moe_fragment.catalog.states import State
from moe_fragment.prose import join_names

_CERTAIN_SAVES = 2
"""A cluster may have died during the last save in which it took part, but has completed the one before."""


def lost_clusters(catalog: Catalog, state: State, otherwise: Iterable[str] = ()) -> list[str]:
    """Return the clusters that have saved their experts, of which `state` nevertheless has no copy.

    The clusters `otherwise` are examined if the state names no absent cluster with initial weights.
    """
    if state.trunk.is_pipeline:  # A pipeline rolls back as a whole.
        return []
    uncovered = [name for name, step in state.stale.items() if not step] or otherwise
    return [name for name in uncovered if _count_saves(catalog, state, name) >= _CERTAIN_SAVES]


def describe_loss(clusters: Sequence[str]) -> str:
    """Say that the experts of these clusters are lost, and what the user can do."""
    return (
        f"the trained experts of cluster {join_names(clusters)} are stored nowhere. Restore its run directory, or "
        f"start the run with 'placement.reset_experts=[{','.join(clusters)}]' to train them from their initial weights"
    )


def _count_saves(catalog: Catalog, state: State, cluster: str) -> int:
    """Count the saved steps in which a cluster took part. Retention keeps the last two while it is absent."""
    identity = state.trunk.identity
    steps = {
        piece.step
        for piece in catalog.pieces
        if 0 < piece.step <= state.step
        and cluster in piece.participants
        and identity.includes(piece.identity, piece.step)
    }
    return len(steps)
