"""Tells trained experts that are lost from those that were never saved. Only the latter may start again unasked."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from moe_fragment.catalog.pieces import Catalog
from moe_fragment.catalog.states import State
from moe_fragment.prose import join_names

_CERTAIN_SAVES = 2
"""A cluster may have died during the last save in which it took part, but has completed the one before."""


def lost_clusters(catalog: Catalog, state: State, otherwise: Iterable[str] = ()) -> list[str]:
    """Return the clusters that must be assumed to have saved their experts, of which `state` has no copy.

    The clusters `otherwise` are examined if the state names no absent cluster with initial weights.
    """
    if state.trunk.is_pipeline:  # A pipeline rolls back as a whole.
        return []
    uncovered = [name for name, step in state.stale.items() if not step] or otherwise
    return [name for name in uncovered if _has_saved(catalog, state, name)]


def add_saved_step(
    first_steps: Mapping[str, Sequence[int]], step: int, participants: Iterable[str]
) -> dict[str, list[int]]:
    """Return each cluster's first saved steps after a save of `step`. They outlast the checkpoints of those steps."""
    steps = {name: [*saved] for name, saved in first_steps.items()}
    for name in participants:
        steps[name] = sorted({*steps.get(name, ()), step})[:_CERTAIN_SAVES]
    return steps


def describe_loss(clusters: Sequence[str]) -> str:
    """Say that the experts of these clusters are lost, and what the user can do."""
    return (
        f"the trained experts of cluster {join_names(clusters)} are stored nowhere. Restore its run directory, or "
        f"start the run with 'placement.reset_experts=[{','.join(clusters)}]' to train them from their initial weights"
    )


def _has_saved(catalog: Catalog, state: State, cluster: str) -> bool:
    recorded = dict(state.trunk.first_saved_steps).get(cluster, ())
    if len({*recorded, *_stored_steps(catalog, state, cluster)}) >= _CERTAIN_SAVES:
        return True
    # One stored step proves nothing, because the checkpoint from which a newcomer starts names it as a participant.
    return bool(recorded) and not _is_first_save_unfinished(catalog, state, cluster)


def _is_first_save_unfinished(catalog: Catalog, state: State, cluster: str) -> bool:
    """Return whether a cluster's record shows no completed save. With a bucket, a disk is expected to be lost."""
    if any(listing.in_bucket for listing in catalog.listings):
        return True
    first_starts = [start.id for start in state.trunk.identity.history[:1]]
    records = (listing.first_saves for listing in catalog.listings if listing.cluster == cluster)
    return any(record and record.start in first_starts and not any(record.steps) for record in records)


def _stored_steps(catalog: Catalog, state: State, cluster: str) -> set[int]:
    """Return the stored steps in which a cluster took part. Retention keeps the last two while it is absent."""
    identity = state.trunk.identity
    return {
        piece.step
        for piece in catalog.pieces
        if 0 < piece.step <= state.step
        and cluster in piece.participants
        and identity.includes(piece.identity, piece.step)
    }
