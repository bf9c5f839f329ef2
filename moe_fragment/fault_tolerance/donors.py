"""Turns a restore plan into transfers of named parameters between clusters."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from moe_fragment.catalog.pieces import Kind, Piece
from moe_fragment.catalog.restore import Plan
from moe_fragment.fabric import FleetConfigError
from moe_fragment.fault_tolerance.fleet_catalog import reader_of


@dataclass(frozen=True)
class Donation:
    """Parameters that cluster `donor` reads from `piece` for cluster `receiver`. These may be the same cluster."""

    receiver: int
    donor: int
    piece: Piece
    names: list[str]
    first: bool
    """Whether this transfer carries the manifest, buffers and trunk. If the trunk is frozen, `names` may be empty."""


def initial_piece(cluster: str) -> Piece:
    """Return the piece that stands for a cluster's initial weights."""
    return Piece(cluster=cluster, step=0, kind=Kind.DISK, host=cluster, path="")


def plan_donations(
    plan: Plan,
    clusters: Sequence[str],
    needs: Mapping[str, Collection[str]],
    stored: Mapping[str, Collection[str]],
) -> list[Donation]:
    """Take each parameter from the first of its receiver's sources that has it.

    Args:
        needs: the parameter names of each cluster whose checkpoint is rebuilt.
        stored: the parameter names in each source, by the key of its piece.

    Raises:
        FleetError: the model has a parameter that its checkpoints lack.
    """
    donations = []
    for receiver, names in needs.items():
        assignment = plan.assignments[receiver]
        pieces = [source.piece for source in assignment.sources]
        if assignment.initial:
            pieces.append(initial_piece(receiver))
        missing = set(names)
        for piece in pieces:
            available = sorted(missing.intersection(stored[piece.key]))
            missing.difference_update(available)
            donor = clusters.index(reader_of(plan, piece, receiver))
            if available or piece is pieces[0]:
                donations.append(
                    Donation(clusters.index(receiver), donor, piece, available, piece is pieces[0])
                )
        if missing:
            raise FleetConfigError(
                f"the checkpoint belongs to a different model: it lacks {len(missing)} parameters of cluster "
                f"{receiver} (the first is {min(missing)}); restore the model settings or use a new run name"
            )
    return donations
