"""The catalog's data: stored pieces of a run's state, and the locations that list them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import cached_property

from moe_fragment.catalog.evaluation import Evaluation
from moe_fragment.catalog.first_saves import FirstSaves
from moe_fragment.catalog.identity import Identity
from moe_fragment.catalog.parts import Parts


class Kind(StrEnum):
    """Where a piece is stored. Backups and handovers hold only experts; the other kinds are whole checkpoints."""

    DISK = "disk"
    BUCKET = "bucket"
    HANDOVER = "handover"
    BACKUP = "backup"


@dataclass(frozen=True, kw_only=True)
class Contents:
    """What the decisions need to know of a checkpoint's manifest."""

    cluster: str
    """The cluster that saved the checkpoint."""
    step: int
    identity: Identity = Identity()  # noqa: RUF009 (immutable)
    clusters: tuple[str, ...] = ()
    """The run's clusters at this step."""
    absent: tuple[str, ...] = ()
    """The clusters that did not take part in this step."""
    former: tuple[str, ...] = ()
    """The clusters that the run had before its topology changes."""
    topology_changes: int = 0
    layout: str = ""
    """A hash of the placement. A cluster can load a checkpoint as it is only if this is equal."""
    parts: Parts = 0
    """The parts that this piece holds."""
    trained: Parts = 0
    """The parts that the participants of this step held."""
    model: Parts = 0
    """All parts of the model, except those that this checkpoint shows to be frozen."""
    outer_step: str = ""
    """A hash that identifies the last outer step."""
    is_synced: bool = True
    """Whether no final outer step is outstanding."""
    is_saved_alone: bool = False
    """Whether the other participants were not expected to save this step."""
    is_masked: bool = False
    """Whether the absent clusters' experts were masked, rather than served by frozen replicas."""
    is_asynchronous: bool = False
    is_pipeline: bool = False
    has_user_state: bool = False
    corruption: str = ""
    """Why the weights were certainly wrong when they were saved; empty if they were not."""
    divergence: str = ""
    """Why training seemed to have diverged at this step; empty if it did not."""
    evaluation: Evaluation | None = None
    """The evaluation of this step, if it had one that can be compared with others."""
    best: Evaluation | None = None
    """The best evaluation up to this step."""
    best_steps: tuple[int, ...] = ()
    """The best step to keep, followed by those that take its place if it proves incomplete."""
    milestones: tuple[int, ...] = ()
    """The steps that `train.keep_milestones` retains."""
    first_saved_steps: tuple[tuple[str, tuple[int, ...]], ...] = ()
    """Clusters, each with the first saved steps in which it took part."""

    @property
    def participants(self) -> list[str]:
        """The clusters that took part in this step."""
        return [name for name in self.clusters if name not in self.absent]


@dataclass(frozen=True, kw_only=True)
class Piece(Contents):
    """A stored checkpoint of one cluster, or a stored copy of its experts."""

    kind: Kind
    host: str = ""
    """The cluster that can read `path`; empty in the bucket."""
    path: str
    """A directory on the host's file system, or the ID of an upload."""
    digest: str = ""
    """The hash of the manifest, which identifies the content."""
    saved_at: float = 0.0
    """Unix time at which the piece was written."""
    is_set_aside: bool = False
    """Whether a start has moved the piece out of the way. It can be restored all the same."""
    is_final: bool = False
    """Whether a cluster has finished the run with this upload."""
    damage: str = ""
    """What is wrong with the piece; empty if nothing is known. A `corruption` counts as damage."""

    def __post_init__(self) -> None:
        if self.corruption and not self.damage:
            object.__setattr__(self, "damage", f"step {self.step} is corrupt ({self.corruption})")

    @property
    def key(self) -> str:
        """A name that is unique within a catalog."""
        return f"{self.host}:{self.cluster}:{self.path}"

    @property
    def has_trunk(self) -> bool:
        """Whether this is a cluster's whole checkpoint."""
        return self.kind in (Kind.DISK, Kind.BUCKET)


@dataclass(frozen=True, kw_only=True)
class Listing:
    """What one cluster's run directory, or its folder in the bucket, holds."""

    cluster: str
    location: str
    """The path or address, for messages."""
    in_bucket: bool = False
    pieces: tuple[Piece, ...] = ()
    identity: Identity | None = None
    """The last start that used this location."""
    has_used_bucket: bool = False
    """Whether this directory has exchanged files with the run's bucket."""
    first_saves: FirstSaves | None = None
    """The saves since step 0, for as long as the clusters are not known to have one in common."""
    lost_step: int | None = None
    """The final step of a finished run, if this cluster has reported that its checkpoint of that step is lost."""


@dataclass(frozen=True)
class Catalog:
    """Everything that is known to be stored of one run."""

    listings: tuple[Listing, ...]
    known: frozenset[str] | None = None
    """The clusters whose disks were listed. Any other cluster may have checkpoints that the catalog lacks. None means
    that nothing else counts, as in the question of what survives the loss of all disks."""

    @cached_property
    def pieces(self) -> list[Piece]:
        """The pieces that are not known to be damaged."""
        return [piece for listing in self.listings for piece in listing.pieces if not piece.damage]

    @cached_property
    def damaged(self) -> list[Piece]:
        """The pieces that cannot be restored."""
        return [piece for listing in self.listings for piece in listing.pieces if piece.damage]

    @cached_property
    def identities(self) -> list[Identity]:
        """The starts that have left a trace, latest last. The first stands for checkpoints without an identity."""
        found = [listing.identity for listing in self.listings if listing.identity is not None]
        found += [piece.identity for piece in self.pieces]
        distinct = {identity.start.id: identity for identity in (Identity(), *found)}
        return sorted(
            distinct.values(), key=lambda identity: (identity.rollbacks, identity.number, identity.start.id)
        )

    @property
    def latest(self) -> Identity:
        """The latest start."""
        return self.identities[-1]

    def is_known(self, cluster: str) -> bool:
        """Return whether the catalog has all checkpoints of `cluster`."""
        return self.known is None or cluster in self.known

    def with_damage(self, damage: Mapping[str, str]) -> Catalog:
        """Return a catalog in which more pieces are damaged. `damage` maps their keys to what is wrong."""
        listings = []
        for listing in self.listings:
            pieces = tuple(
                replace(piece, damage=damage[piece.key]) if piece.key in damage else piece
                for piece in listing.pieces
            )
            listings.append(replace(listing, pieces=pieces))
        return Catalog(tuple(listings), self.known)
