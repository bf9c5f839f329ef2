"""A recipe and its storage in memory. Each object has the product's description and the model's."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field, replace
from functools import cache, cached_property
from random import Random

from moe_fragment.catalog.first_saves import FirstSaves
from moe_fragment.catalog.identity import Identity
from moe_fragment.catalog.manifests import describe_manifest
from moe_fragment.catalog.pieces import Catalog, Contents, Kind, Listing, Piece
from moe_fragment.placement import Placement
from tests.catalog.histories.bucket import MemoryBucket
from tests.catalog.histories.model import Layout, Rollback, Saved, Trunk, complete_trunks


@dataclass(frozen=True, kw_only=True)
class Recipe:
    experts: str
    """`pinned`, `paired` (on two clusters each), `replicated` or `frozen`."""
    keep: int
    has_bucket: bool
    has_backups: bool
    is_lockstep: bool
    saves_in_background: bool
    masks: bool
    max_staleness: int | None
    num_experts: int = 6

    @property
    def trained(self) -> set[int]:
        return set() if self.experts == "frozen" else set(range(self.num_experts))

    def place(self, clusters: tuple[str, ...], failed_over: Collection[str] = ()) -> Layout:
        holders = [name for name in clusters if name not in failed_over]
        copies = {"paired": 2, "replicated": len(holders)}.get(self.experts, 1)
        experts = range(self.num_experts)
        held = {
            name: tuple(expert for expert in experts if (expert - index) % len(holders) < copies)
            for index, name in enumerate(holders)
        }
        return Layout(clusters, tuple(held.get(name, ()) for name in clusters))


@dataclass
class Disk:
    pieces: list[Piece] = field(default_factory=list)
    identity: Identity | None = None
    first_saves: FirstSaves | None = None
    seen_attempt: int = 0
    uploaded_step: int = 0

    @property
    def checkpoints(self) -> dict[int, Piece]:
        """The contents of `checkpoints/`, by step."""
        return {piece.step: piece for piece in self.pieces if piece.has_trunk and not piece.is_set_aside}

    def remove(self, pieces: Iterable[Piece]) -> None:
        paths = {piece.path for piece in pieces}
        self.pieces = [piece for piece in self.pieces if piece.path not in paths]

    def record_save(self, step: int) -> None:
        if self.first_saves is not None:
            self.first_saves = FirstSaves(self.first_saves.start, [*self.first_saves.steps, step])


@dataclass
class View:
    """The storage that somebody sees."""

    catalog: Catalog
    world: World

    @cached_property
    def intact(self) -> list[Saved]:
        stored = (self.world.truth(piece) for listing in self.catalog.listings for piece in listing.pieces)
        return [saved for saved in stored if saved.is_intact]

    @cached_property
    def complete(self) -> set[Trunk]:
        return complete_trunks(self.intact)

    def verified(self) -> View:
        """Return the view of somebody who has read every object."""
        damage = self.world.find_damage(self.catalog.pieces)
        return View(self.catalog.with_damage(damage), self.world) if damage else self


class World:
    """What the fleets of one history share."""

    def __init__(self, recipe: Recipe, random: Random, counts: Counter[str]) -> None:
        self.recipe = recipe
        self.random = random
        self.counts = counts
        self.bucket = MemoryBucket()
        self.serials = itertools.count(1)
        self.rollbacks: set[Rollback] = set()
        self.rollbacks_by_start: dict[str, frozenset[Rollback]] = {}
        self.log: list[str] = []
        self._objects: dict[str, Saved] = {}

    def note(self, event: str, *details: object) -> None:
        self.counts[event] += 1
        self.log.append(" ".join(map(str, (event, *details))))

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def truth(self, piece: Piece) -> Saved:
        return self._objects[piece.path.rpartition("/")[2].removesuffix(".damaged")]

    def find_damage(self, pieces: Iterable[Piece]) -> dict[str, str]:
        return {piece.key: "checksum mismatch" for piece in pieces if not self.truth(piece).is_intact}

    def register(self, saved: Saved) -> str:
        """Return the name of a new object that holds a copy of `saved`."""
        name = f"step-{saved.trunk.step}-{next(self.serials)}"
        self._objects[name] = replace(saved)
        return name

    def write(self, saved: Saved, identity: Identity, host: str, kind: Kind = Kind.DISK) -> Piece:
        """Return a new object as the product would list it on the disk of `host`."""
        name = self.register(saved)
        contents = describe(saved.layout, saved.cluster, saved.absent, frozenset(saved.experts))
        fields = vars(contents) | {
            "step": saved.trunk.step,
            "identity": identity,
            "is_masked": self.recipe.masks and bool(saved.absent),
        }
        path = f"checkpoints/{name}"
        return Piece(**fields, kind=kind, host=host, path=path, digest=name, saved_at=next(self.serials))

    def view(self, disks: dict[str, Disk], *, with_bucket: bool) -> View:
        listings = [
            Listing(
                cluster=name,
                location=name,
                pieces=tuple(disk.pieces),
                identity=disk.identity,
                first_saves=disk.first_saves,
            )
            for name, disk in disks.items()
        ]
        if with_bucket:
            listings += self.bucket.catalog().listings
        return View(Catalog(tuple(listings), frozenset(disks) or None), self)


@cache
def placement_of(layout: Layout) -> Placement:
    num_experts = len(layout.held_by(layout.clusters))
    return Placement(clusters=layout.clusters, num_experts=num_experts, layers={0: layout.experts})


@cache
def describe(layout: Layout, cluster: str, absent: tuple[str, ...], experts: frozenset[int]) -> Contents:
    """Summarize a manifest, without the fields that change with every save."""
    manifest = {
        "cluster": cluster,
        "step": 0,
        "placement": placement_of(layout).to_dict(),
        "absent": absent,
        "topology_changes": [{"before": clusters} for clusters in layout.earlier],
        "sizes": {f"model.layers.0.mlp.experts.down_proj#{expert}": 1 for expert in experts},
        "sync": {},
    }
    return describe_manifest(manifest, cluster)
