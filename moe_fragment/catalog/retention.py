"""Decides which pieces may be deleted, on a disk and in the bucket alike.

A cluster deletes only from its own locations, and may not see the others. It keeps:

1. Its newest `keep` checkpoints, and what the newest `keep` restorable steps need of it.
2. What it contributes to steps that other clusters may still be saving or uploading.
3. Its last steps with each cluster that is now absent, to which a resume or a rollback may return.
4. Checkpoints off the current history, until the run has saved a later step on all clusters. Those that the last two
   rollbacks gave up stay regardless.
5. Its newest healthy checkpoint, and what the newest healthy step needs of it, if the later ones have diverged.
6. What it contributes to the best complete step, and to the steps that its newest checkpoint names as `best_steps`.
7. What it contributes to the steps that its newest checkpoint names as `milestones`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass

from moe_fragment.catalog.best import Branch, find_best
from moe_fragment.catalog.identity import Identity
from moe_fragment.catalog.parts import Parts
from moe_fragment.catalog.pieces import Catalog, Kind, Piece
from moe_fragment.catalog.restore import newest_healthy_state, newest_state
from moe_fragment.catalog.states import State, find_states

_KEPT_ROLLBACKS = 2
"""A mistaken attempt to undo a rollback is itself a rollback, and must not delete what it was meant to restore."""


@dataclass(frozen=True, kw_only=True)
class Retention:
    """What a training cluster knows beyond the catalog."""

    cluster: str
    identity: Identity
    """The start that the cluster trains in."""
    keep: int | None
    """The number of steps to keep. None keeps all, and frees only redundant copies."""
    confirmed: int = 0
    """The newest step that all its participants are known to have saved."""
    pending: Collection[int] = ()
    """Further steps that the fleet may have to resume from."""


def deletable(catalog: Catalog, policy: Retention) -> list[Piece]:
    """Return the cluster's checkpoints, and the copies that it stores, that no restore needs."""
    identity = policy.identity
    states = _newest_states(catalog, policy)
    confirmed = max([policy.confirmed, *(state.step for state in states if not state.lacking)])
    own = [piece for piece in catalog.pieces if piece.has_trunk and piece.cluster == policy.cluster]
    current = [piece for piece in own if identity.includes(piece.identity, piece.step)]
    abandoned = [piece for piece in own if not identity.includes(piece.identity, piece.step)]
    abandoned = [piece for piece in abandoned if piece.step >= confirmed or _is_rolled_back(piece, identity)]
    kept = [*abandoned, *_kept_checkpoints(current, policy), *_kept_as_best(catalog, current, states, policy)]
    for state in states:
        kept += _needed_by(state)
    if states and (healthy := newest_healthy_state(catalog, states[0])):
        kept += _needed_by(healthy)
    # An abandoned history has more steps than the current one if a start could not see it.
    has_branches = not all(identity.includes(piece.identity, piece.step) for piece in catalog.pieces)
    if (has_branches or not states) and (newest := newest_state(find_states(catalog))):
        kept += _needed_by(newest)
    keys = {piece.key for piece in kept}
    unneeded = [piece for piece in own if piece.key not in keys]
    damaged = [piece for piece in catalog.damaged if piece.has_trunk and piece.cluster == policy.cluster]
    last_corrupt = max((piece.step for piece in damaged if piece.corruption), default=0)
    unneeded += [
        piece
        for piece in damaged
        if piece.step < confirmed or (piece.corruption and piece.step < last_corrupt)
    ]
    if states:
        copies = [piece for piece in catalog.pieces if piece.host == policy.cluster and piece.key not in keys]
        unneeded += [piece for piece in copies if _is_obsolete_copy(piece, states[0], policy)]
    return unneeded


def is_replaced_by(copy: Piece, parts: Parts) -> bool:
    """Return whether a backup may be deleted for a new one that holds `parts`.

    Otherwise it has experts that have since moved, and may be their last copy. It is set aside for `deletable`.
    """
    return bool(copy.damage) or not copy.parts & ~parts


def _newest_states(catalog: Catalog, policy: Retention) -> list[State]:
    """Return the newest `keep` states of the current history, and the newest one that no cluster lacks."""
    states: list[State] = []
    steps: set[int] = set()
    complete_steps: set[int] = set()
    for state in find_states(catalog, lambda piece: policy.identity.includes(piece.identity, piece.step)):
        if not state.is_restorable or state.is_unfinished or state.step in complete_steps:
            continue
        is_complete = set(state.lacking) <= set(state.unconfirmed)
        if policy.keep is None or len(steps) < policy.keep or is_complete:
            states.append(state)
            steps.add(state.step)
        if is_complete:
            complete_steps.add(state.step)
        if len(complete_steps) == policy.keep:
            break
    return states


def _needed_by(state: State) -> Iterator[Piece]:
    yield from state.members.values()
    for source in state.sources:
        # A participant whose disk is out of sight has newer copies of the parts that it trains.
        if not state.unconfirmed or source.parts & ~state.trunk.trained:
            yield source.piece


def _kept_checkpoints(current: list[Piece], policy: Retention) -> Iterator[Piece]:
    """Yield the checkpoints that the cluster keeps whatever the other clusters have stored."""
    newest_first = _newest_first(current)
    in_place = [piece for piece in newest_first if not piece.is_set_aside]
    yield from newest_first[: policy.keep]
    yield from in_place[: policy.keep]
    yield from [piece for piece in newest_first if not piece.divergence][:1]
    milestones = newest_first[0].milestones if newest_first else ()
    for step in (policy.confirmed, *policy.pending, policy.identity.rollback_step or -1, *milestones):
        yield from [piece for piece in newest_first if piece.step <= step][:1]
    for name in in_place[0].absent if in_place else ():
        yield from _last_steps_with(name, newest_first)


def _last_steps_with(absent: str, newest_first: list[Piece]) -> Iterator[Piece]:
    """Yield the checkpoints that a resume or a rollback may need once the cluster `absent` has returned."""
    shared = [piece for piece in newest_first if absent in piece.participants]
    # The absent cluster may have died before it had saved the last of these steps.
    yield from shared[:2]
    # A resume then takes the step before it. If this cluster missed that step, it supplies its earlier experts.
    for last in shared[:1]:
        yield from [piece for piece in newest_first if piece.step < last.step][:1]


def _kept_as_best(
    catalog: Catalog, current: list[Piece], states: list[State], policy: Retention
) -> Iterator[Piece]:
    newest_first = _newest_first(current)
    if not any(piece.best_steps for piece in newest_first[:1]):
        return
    for step in newest_first[0].best_steps:
        # If the cluster was absent from that step, its earlier checkpoint supplies the experts that only it holds.
        for piece in [piece for piece in newest_first if piece.step <= step][:1]:
            if piece.step == step or piece.parts != piece.model:
                yield piece
    best = find_best(catalog, Branch(policy.identity))
    if best is None:
        return
    yield from _needed_by(best.state)
    # While some clusters are still uploading the best step, a resume would take an earlier one and abandon it.
    if states and states[0].step < best.state.step:
        earlier = find_best(catalog, Branch(policy.identity, states[0].step))
        yield from _needed_by(earlier.state) if earlier else ()


def _newest_first(pieces: list[Piece]) -> list[Piece]:
    """Return the latest version of each step among one cluster's checkpoints."""
    versions = sorted(
        pieces, key=lambda piece: (piece.step, not piece.is_set_aside, piece.identity.number, piece.saved_at)
    )
    return [*reversed({piece.step: piece for piece in versions}.values())]


def _is_rolled_back(piece: Piece, identity: Identity) -> bool:
    age = identity.rollbacks - piece.identity.rollbacks
    return age != 0 and age <= _KEPT_ROLLBACKS


def _is_obsolete_copy(piece: Piece, newest: State, policy: Retention) -> bool:
    """Return whether another cluster's experts have been redistributed, or it has trained on after a handover."""
    if piece.has_trunk or piece.step > policy.confirmed:
        return False
    if piece.cluster not in newest.trunk.clusters:
        return True
    if piece.is_set_aside:
        return piece.step < policy.confirmed
    return (
        piece.kind is Kind.HANDOVER
        and piece.step < policy.confirmed
        and piece.cluster not in newest.trunk.absent
    )
