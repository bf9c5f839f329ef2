"""Finds the states of the model that a catalog can restore: a trunk, with the newest copy of each expert."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from itertools import groupby

from moe_fragment.catalog.finish import find_final_checkpoint, is_superseded
from moe_fragment.catalog.identity import Identity
from moe_fragment.catalog.parts import Parts
from moe_fragment.catalog.pieces import Catalog, Kind, Piece

_KINDS = [Kind.DISK, Kind.HANDOVER, Kind.BUCKET, Kind.BACKUP]
"""The order of preference among copies of one step. A backup comes last, because its optimizer moments are rounded."""


@dataclass(frozen=True)
class Source:
    """A piece, and the parts to take from it."""

    piece: Piece
    parts: Parts


@dataclass(frozen=True, kw_only=True)
class State:
    """The model at one step of one history, as far as it is stored."""

    trunk: Piece
    """A checkpoint of the step. Its manifest describes the state."""
    members: dict[str, Piece]
    """The checkpoints of this step that fit `trunk`, by cluster."""
    copies: list[Piece]
    """All pieces from which parts may be taken, best first."""
    sources: list[Source]
    """Where each stored part comes from."""
    model: Parts
    """The parts that the run trains."""
    missing: Parts
    """The parts that no piece holds. They are on an `unconfirmed` cluster, or else have their initial weights."""
    lacking: list[str]
    """The clusters that should have saved this step, but of which the catalog has no copy of it."""
    unconfirmed: list[str]
    """The clusters that may have more of this state than the catalog shows."""
    is_unfinished: bool
    """Whether a lacking cluster has only other checkpoints, as after a kill during a save or an upload."""
    is_restorable: bool
    """False if parts that were trained in this step are known to be lost."""
    rollbacks: int
    """The highest `Identity.rollbacks` of the histories that pass through this state."""

    @property
    def step(self) -> int:
        """The number of training steps that the trunk has had."""
        return self.trunk.step

    @property
    def saved_at(self) -> float:
        """Unix time at which the last cluster saved this step."""
        return max(piece.saved_at for piece in self.members.values())

    @property
    def pieces(self) -> list[Piece]:
        """The pieces from which the whole model is read: the members first, and then the other sources."""
        pieces = [*self.members.values(), *(source.piece for source in self.sources)]
        return [*{piece.key: piece for piece in pieces}.values()]

    @property
    def divergence(self) -> str:
        """Why the model seems to have diverged, or an empty string. One healthy cluster vouches for what it holds."""
        healthy = [piece for piece in self.members.values() if not piece.divergence]
        if not healthy:
            return self.trunk.divergence
        _, doubtful = cover(self.model, healthy)
        suspects = (source.piece for source in self.sources if source.parts & doubtful)
        return next((piece.divergence for piece in suspects if piece.divergence), "")

    @property
    def ahead(self) -> dict[str, int]:
        """The step of each cluster's experts, if only a backup of a later step is left of them."""
        pieces = (source.piece for source in self.sources)
        return {
            piece.cluster: piece.step
            for piece in pieces
            if piece.kind is Kind.BACKUP and piece.step > self.step
        }

    @property
    def stale(self) -> dict[str, int]:
        """The step of each cluster's experts, if they are not from this step; 0 for initial weights."""
        stale = {
            source.piece.cluster: source.piece.step
            for source in self.sources
            if source.piece.step != self.step
        }
        if self.missing & ~self.trunk.trained:
            absent = [name for name in self.trunk.absent if name not in self.unconfirmed]
            saved = {source.piece.cluster for source in self.sources}
            unsaved = [name for name in absent if name not in saved]
            stale |= dict.fromkeys(unsaved if unsaved or self.unconfirmed else absent, 0)
        return stale


def find_states(catalog: Catalog, accept: Callable[[Piece], bool] = lambda _: True) -> Iterator[State]:
    """Yield the states of the checkpoints that `accept` selects, newest first.

    A rollback makes the states that it gave up older than all others, and so does the end of the run with those on
    other branches. States are computed as they are consumed.
    """
    trunks: dict[object, Piece] = {}
    for piece in sorted(catalog.pieces, key=lambda piece: piece.key):
        if piece.has_trunk and accept(piece):
            variant = (piece.identity.start.id, *_version(piece), piece.absent, piece.is_saved_alone)
            trunks.setdefault(variant, piece)

    final = find_final_checkpoint(catalog)
    latest = catalog.latest

    def age(piece: Piece) -> tuple[int, bool, int]:
        return -_rollbacks(catalog, piece), is_superseded(piece, final, latest), -piece.step

    for _, same_age in groupby(sorted(trunks.values(), key=age), key=age):
        states = [_state_of(catalog, trunk) for trunk in same_age]
        if len(states) > 1:
            states.sort(key=lambda state: _rank_within_step(state, latest), reverse=True)
        yield from states if final is None else _put_result_first(states, final)


def find_copies(
    catalog: Catalog, identity: Identity, step: int, is_pipeline: bool | None = None
) -> list[Piece]:
    """Return the pieces that may supply parts to `step` of a history, best first.

    A run can switch to or from a cross-cluster pipeline, whose parts are layers instead of experts. `is_pipeline`
    selects one kind of piece, by default that of the best.
    """
    copies = [piece for piece in catalog.pieces if _may_supply(piece, identity, step)]

    def preference(piece: Piece) -> tuple[object, ...]:
        return (
            piece.step > step,
            abs(piece.step - step),
            -piece.identity.number,
            _KINDS.index(piece.kind),
            piece.is_set_aside,
            -piece.saved_at,
            piece.key,
        )

    copies.sort(key=preference)
    if is_pipeline is None and copies:
        is_pipeline = copies[0].is_pipeline
    return [piece for piece in copies if piece.is_pipeline == is_pipeline]


def cover(parts: Parts, copies: Iterable[Piece]) -> tuple[list[Source], Parts]:
    """Take each of `parts` from the first of `copies` that holds it. Return the sources and the remaining parts."""
    sources = []
    for piece in copies:
        if not parts:
            break
        if supplied := parts & piece.parts:
            sources.append(Source(piece, supplied))
            parts &= ~supplied
    return sources, parts


def is_newest_copy(catalog: Catalog, piece: Piece, parts: Parts, identity: Identity, step: int) -> bool:
    """Return whether `piece` may supply `parts` to `step` of a history, and no other piece has newer ones."""
    sources, _ = cover(parts, find_copies(catalog, identity, step))
    return _may_supply(piece, identity, step) and all(source.piece.step <= piece.step for source in sources)


def _may_supply(piece: Piece, identity: Identity, step: int) -> bool:
    if step and not piece.step and not piece.is_pipeline:
        return False  # initial weights must not hide that trained ones are lost
    if piece.is_asynchronous and identity.descends_from(piece.identity):
        return True  # these clusters count their steps independently
    if piece.step > step:
        # A backup replaces the previous one, and may do so before its host has saved the same step.
        return piece.kind is Kind.BACKUP and identity.includes(piece.identity, piece.step)
    return identity.includes(piece.identity, piece.step)


def _state_of(catalog: Catalog, trunk: Piece) -> State:
    copies = find_copies(catalog, trunk.identity, trunk.step, trunk.is_pipeline)
    members: dict[str, Piece] = {}
    best: dict[str, Piece] = {}
    model = trunk.model
    for piece in copies:
        best.setdefault(piece.cluster, piece)
        if piece.has_trunk:
            model &= piece.model
            if _fits(piece, trunk):
                members.setdefault(piece.cluster, piece)
    sources, missing = cover(model, [*members.values(), *copies])
    behind = [name for name in trunk.participants if name not in best or best[name].step != trunk.step]
    lacking = [] if trunk.is_saved_alone else behind
    needed = [*behind, *(trunk.absent if missing & ~trunk.trained else ())]
    unconfirmed = [name for name in needed if not catalog.is_known(name)]
    return State(
        trunk=trunk,
        members={name: members[name] for name in trunk.clusters if name in members},
        copies=copies,
        sources=sources,
        model=model,
        missing=missing,
        lacking=lacking,
        unconfirmed=unconfirmed,
        is_unfinished=any(_is_unfinished(catalog, trunk, name, best.get(name)) for name in lacking),
        is_restorable=not missing & trunk.trained or any(name in unconfirmed for name in behind),
        rollbacks=_rollbacks(catalog, trunk),
    )


def _put_result_first(states: list[State], final: Piece) -> list[State]:
    """Prefer the finished run, and keep it from giving way to an earlier step unless it lacks trained parts."""
    for state in states:
        trunk = state.trunk
        is_final = trunk.identity == final.identity and trunk.absent == final.absent
        if (
            is_final
            and _version(trunk) == _version(final)
            and not cover(trunk.trained, state.members.values())[1]
        ):
            return [replace(state, is_unfinished=False), *(other for other in states if other is not state)]
    return states


def _is_unfinished(catalog: Catalog, trunk: Piece, cluster: str, best: Piece | None) -> bool:
    """Return whether an earlier step should be preferred because `cluster` lacks this one.

    An earlier step continues exactly if the cluster has its own checkpoint of it. If the cluster has lost its
    checkpoints, no step does, and the newest wins. Only a pipeline needs all its layers from one step.
    """
    for listing in catalog.listings:
        if listing.cluster == cluster and listing.lost_step == trunk.step:
            return False
    is_passed_over = not catalog.latest.includes(trunk.identity, trunk.step)
    if is_passed_over and not catalog.is_known(cluster):
        return True  # a start that may have seen the cluster's disk has passed this step over
    if is_passed_over and _has_saved_since(catalog, trunk):
        return True  # retention may have deleted the earlier checkpoints of `cluster` since
    if trunk.is_pipeline:
        return best is not None or catalog.is_known(cluster)
    if best is None:  # it may have skipped this step, or deleted it for a later one
        own = (piece for piece in catalog.pieces if piece.cluster == cluster and piece.step > trunk.step)
        best = next((piece for piece in own if trunk.identity.includes(piece.identity, piece.step)), None)
    return best is not None and best.has_trunk and catalog.is_known(cluster)


def _has_saved_since(catalog: Catalog, trunk: Piece) -> bool:
    """Return whether the cluster that wrote `trunk` has trained and saved in a later start."""
    return any(
        piece.cluster == trunk.cluster
        and piece.identity.number > trunk.identity.number
        and piece.step > piece.identity.start.step
        for piece in catalog.pieces
    )


def _version(piece: Piece) -> tuple[int, str, int, bool]:
    """Return what tells two saves of one step apart: moving experts and the final outer step both rewrite it."""
    return piece.step, piece.layout, piece.topology_changes, piece.is_synced


def _fits(piece: Piece, trunk: Piece) -> bool:
    if _version(piece) != _version(trunk):
        return False
    has_dropped_out = piece.cluster in trunk.absent and piece.cluster not in piece.absent
    # Such a cluster has the same trunk only if the fleet has not synchronized since.
    return not has_dropped_out or (piece.outer_step == trunk.outer_step and not piece.is_asynchronous)


def _rollbacks(catalog: Catalog, piece: Piece) -> int:
    for identity in reversed(catalog.identities):
        if identity.rollbacks <= piece.identity.rollbacks:
            break
        if identity.includes(piece.identity, piece.step):
            return identity.rollbacks
    return piece.identity.rollbacks


def _rank_within_step(state: State, latest: Identity) -> tuple[object, ...]:
    """Prefer the latest version of a step, unless an interruption has left it incomplete or a start has undone it."""
    trunk = state.trunk
    is_whole = trunk.is_saved_alone or all(name in state.members for name in trunk.participants)
    is_continued = not trunk.identity.history or trunk.identity.start in latest.history
    return (
        is_whole,
        is_whole and is_continued,
        trunk.identity.number,
        trunk.topology_changes,
        trunk.is_synced,
        len(trunk.absent),
    )
