"""Finds the stored step with the best evaluation.

A checkpoint records the evaluation of its own step, and the best one of its history. A step competes only if it is
part of the history in question, was evaluated on the latest validation data, and still has the evaluated weights.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Collection
from dataclasses import dataclass, replace

from moe_fragment.catalog.evaluation import Evaluation
from moe_fragment.catalog.identity import Identity
from moe_fragment.catalog.pieces import Catalog, Piece
from moe_fragment.catalog.restore import newest_state
from moe_fragment.catalog.states import State, cover, find_states


@dataclass(frozen=True)
class Candidate:
    """An evaluated state. Unless it `is_complete`, a part of it may be on a disk that the catalog lacks."""

    state: State
    evaluation: Evaluation
    is_complete: bool


@dataclass(frozen=True)
class Branch:
    """The history of the start `identity`, up to `last_step`."""

    identity: Identity
    last_step: float = math.inf

    def includes(self, piece: Piece) -> bool:
        """Return whether `piece` was saved on this branch."""
        return piece.step <= self.last_step and self.identity.includes(piece.identity, piece.step)


def current_branch(catalog: Catalog) -> Branch:
    """Return the branch that leads to the run's newest state."""
    newest = newest_state(find_states(catalog))
    return Branch(catalog.latest) if newest is None else Branch(newest.trunk.identity, newest.step)


def recorded_best(catalog: Catalog, branch: Branch) -> Evaluation | None:
    """Return the best evaluation that `branch` has had, whether or not its step is stored."""
    pieces = [piece for piece in catalog.pieces if piece.best is not None and branch.includes(piece)]
    if not pieces:
        return None
    return max(pieces, key=lambda piece: (piece.step, piece.identity.number, piece.saved_at, piece.key)).best


def rank_candidates(catalog: Catalog, branch: Branch, series: str) -> list[Candidate]:
    """Return the states of `branch` that were evaluated in `series`, best first. The earlier step wins a tie."""
    states = find_states(catalog, lambda piece: _is_in_series(piece, series) and branch.includes(piece))
    candidates = [candidate for state in states if (candidate := _as_candidate(catalog, state, series))]
    return sorted(candidates, key=lambda each: (each.evaluation.score, each.state.step, not each.is_complete))


def find_best(
    catalog: Catalog, branch: Branch | None = None, *, may_be_elsewhere: bool = False
) -> Candidate | None:
    """Return the best complete state of `branch`, by default of the current one.

    With `may_be_elsewhere`, a state also counts if it lacks only clusters whose disks the catalog does not list.
    """
    branch = branch or current_branch(catalog)
    recorded = recorded_best(catalog, branch)
    if recorded is None:
        return None
    candidates = rank_candidates(catalog, branch, recorded.series)
    return next((each for each in candidates if each.is_complete or may_be_elsewhere), None)


def select_kept(candidates: list[Candidate], kept_before: Collection[int]) -> list[Candidate]:
    """Return those of the ranked `candidates` that the clusters must keep, best first.

    These are the best complete one, and better ones that may prove complete. At most two are returned.
    """
    unconfirmed: dict[int, Candidate] = {}
    for candidate in candidates:
        if candidate.is_complete:
            return [*[*unconfirmed.values()][:1], candidate]
        if candidate.state.step in kept_before:
            unconfirmed.setdefault(candidate.state.step, candidate)
    return [*unconfirmed.values()][:2]


def _is_in_series(piece: Piece, series: str) -> bool:
    return piece.evaluation is not None and piece.evaluation.series == series


def _as_candidate(catalog: Catalog, state: State, series: str) -> Candidate | None:
    # A checkpoint that was rebuilt with older experts has no evaluation.
    evaluated = {name: piece for name, piece in state.members.items() if piece.evaluation is not None}
    results = [piece.evaluation for piece in evaluated.values() if piece.evaluation]
    results = [result for result in results if result.series == series]
    if not results:
        return None
    _, lacking = cover(state.model & state.trunk.trained, evaluated.values())
    is_hidden = any(name not in evaluated and not catalog.is_known(name) for name in state.trunk.participants)
    if lacking and not is_hidden:
        return None
    # The values differ only if the clusters have judged the step without a vote.
    value = statistics.mean(result.value for result in results)
    if len(evaluated) < len(state.members):  # A rebuilt member's older experts must not be read first.
        sources, missing = cover(state.model, [*evaluated.values(), *state.copies])
        state = replace(state, members=evaluated, sources=sources, missing=missing)
    return Candidate(state, replace(results[0], value=value), is_complete=not lacking)
