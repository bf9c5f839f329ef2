"""Decides which state a run resumes from, reports and exports.

1. The newest step wins. A cluster that was absent from it contributes its latest experts, or else its initial ones.
2. A step that a participant has not finished saving gives way to the newest step that all participants have.
3. Experts that are older than `fabric.max_expert_staleness`, or were masked for long, force a rollback.
4. A requested step overrides all of these.

The choice does not depend on the placement of the fleet that resumes, so readers without a fleet choose the same step.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace

from moe_fragment.catalog.assignment import Assignment, Fleet, assign
from moe_fragment.catalog.identity import Identity, Start
from moe_fragment.catalog.ownership import check_ownership
from moe_fragment.catalog.pieces import Catalog, Kind, Piece
from moe_fragment.catalog.states import State, find_states
from moe_fragment.prose import join_names
from moe_fragment.run_directory import CheckpointError

_MAX_MASKED_STEPS = 200
"""Masked experts may lag by a tenth of the run, up to this many steps. MoEGambit uses the same bound."""


class RestoreError(CheckpointError):
    """The run has checkpoints, but they do not suffice. Data that is elsewhere may change that."""


@dataclass(frozen=True, kw_only=True)
class Policy:
    """The user's choices."""

    step: int | None = None
    """The step to restore instead of the newest."""
    settings: str | None = None
    """`Identity.settings` of a fleet that starts. None for a reader, which follows the latest start's settings."""
    max_staleness: int | None = None
    """`fabric.max_expert_staleness` of a fleet that starts."""
    retire_from_backup: Collection[str] = ()
    """The removed clusters whose experts may be stale."""


@dataclass(frozen=True, kw_only=True)
class Plan:
    """How to restore a run."""

    state: State | None
    """None if training starts from step 0."""
    assignments: dict[str, Assignment] = field(default_factory=dict)
    """The sources of each cluster of the fleet."""
    rollback: str = ""
    """Why a restorable newer state is given up; empty if none is."""


def plan_restore(catalog: Catalog, fleet: Fleet | None = None, policy: Policy | None = None) -> Plan:
    """Choose the state to restore, and with `fleet`, the sources of each cluster.

    If a piece of the plan turns out to be damaged, record that with `Catalog.with_damage` and plan again.

    Raises:
        ForeignRunError: the catalog has checkpoints of another run or base model.
        RestoreError: trained parameters are lost, or out of the fleet's reach.
        CheckpointError: the requested step cannot be restored.
    """
    policy = policy or Policy()
    check_ownership(catalog, fleet.base if fleet else "")
    plan = _choose(catalog, fleet, policy)
    if plan.state is None or fleet is None:
        return plan
    assignments = {cluster: assign(plan.state, fleet, cluster) for cluster in fleet.needs}
    for cluster, assignment in assignments.items():
        _check_retirement(plan.state, fleet, policy, cluster, assignment)
        if assignment.initial and not _may_initialize(plan.state, fleet, cluster, assignment):
            raise _refusal(catalog, plan.state)
    return replace(plan, assignments=assignments)


def plan_rejoin(catalog: Catalog, fleet: Fleet, identity: Identity, step: int) -> Plan:
    """Plan the restore of the clusters in `fleet.needs` from a running fleet, which has just saved `step`."""

    def is_current(piece: Piece) -> bool:
        is_donor = (
            piece.kind is Kind.DISK and piece.host == piece.cluster and piece.cluster not in fleet.needs
        )
        return (
            is_donor
            and piece.step == step
            and not piece.is_set_aside
            and identity.includes(piece.identity, step)
        )

    check_ownership(catalog, fleet.base)
    state = next(find_states(catalog, is_current), None)
    donors = {piece.cluster: piece for piece in catalog.pieces if is_current(piece)}
    if state is None:
        raise RestoreError(f"{describe_damage(catalog)}no running cluster has a checkpoint of step {step}")
    state = replace(state, members=donors)
    return Plan(state=state, assignments={cluster: assign(state, fleet, cluster) for cluster in fleet.needs})


def restorable_states(catalog: Catalog) -> list[State]:
    """Return the state that a request for each step would restore, in the order of the steps."""
    by_step: dict[int, list[State]] = {}
    for state in find_states(catalog):
        by_step.setdefault(state.step, []).append(state)
    chosen = (newest_state(states) for _, states in sorted(by_step.items()))
    return [state for state in chosen if state is not None]


def newest_state(states: Iterable[State]) -> State | None:
    """Apply the first two rules to the result of `find_states`. An unfinished step is the last resort."""
    last_resort = None
    for state in states:
        if last_resort is not None and state.rollbacks < last_resort.rollbacks:
            break
        if state.is_restorable and not state.is_unfinished:
            return state
        if state.is_restorable and last_resort is None:
            last_resort = state
    return last_resort


def newest_healthy_state(catalog: Catalog, state: State) -> State | None:
    """Return `state`, or if it has diverged, the newest state before it that has not."""
    if not state.divergence:
        return state
    earlier = find_states(catalog, lambda piece: bool(piece.step) and _precedes(piece, state))
    return newest_state(candidate for candidate in earlier if not candidate.divergence)


def next_identity(catalog: Catalog, fleet: Fleet, policy: Policy, plan: Plan, start_id: str) -> Identity:
    """Return the identity of a start that follows `plan`. A run without an ID takes the random `start_id`."""
    latest = catalog.latest
    step = plan.state.step if plan.state else 0
    history = plan.state.trunk.identity.history if plan.state else ()
    has_unidentified = any(piece.step and not piece.identity.run for piece in catalog.pieces)
    return Identity(
        run=check_ownership(catalog) or start_id,
        base=fleet.base,
        history=(*history, Start(start_id, step)),
        number=max(identity.number for identity in catalog.identities) + 1,
        rollbacks=latest.rollbacks + bool(plan.rollback),
        rollback_step=step if plan.rollback else latest.rollback_step,
        settings=policy.settings or "",
        max_staleness=policy.max_staleness,
        is_upgraded=latest.is_upgraded or has_unidentified,
    )


def describe_damage(catalog: Catalog, state: State | None = None) -> str:
    """Return a clause for each damaged piece, or for those that might have given a newer state than `state`."""
    oldest = min([state.step, *state.stale.values()]) if state else 0
    pieces = [piece for piece in catalog.damaged if piece.step >= oldest]
    pieces.sort(key=lambda piece: not piece.is_set_aside)  # damage that is news comes last
    return "".join(f"cluster {piece.cluster}: {piece.damage}; " for piece in pieces)


def describe_staleness(ages: Mapping[str, int], limit: int | None) -> str:
    """Name a cluster whose experts lag by more than `limit` steps, or return an empty string."""
    for cluster, age in ages.items():
        if limit is not None and age > limit:
            return (
                f"the unreplicated experts of cluster {cluster} are {age} steps stale "
                f"(fabric.max_expert_staleness: {limit})"
            )
    return ""


def _choose(catalog: Catalog, fleet: Fleet | None, policy: Policy) -> Plan:
    is_trained = any(piece.step for piece in (*catalog.pieces, *catalog.damaged))

    def is_candidate(piece: Piece) -> bool:
        if piece.step:
            return True
        # Initial weights must not hide that trained ones are lost, but a running pipeline rolls back to them.
        if is_trained:
            return piece.is_pipeline
        return fleet is None or not piece.is_pipeline  # some stages may lack them

    newest = newest_state(find_states(catalog, is_candidate))
    if policy.step is not None and not _is_repeated(catalog, policy, newest):
        return _choose_requested(catalog, policy.step, newest)
    if newest is None:
        if is_trained and not _is_uncommitted(catalog):
            raise _refusal(catalog, next(find_states(catalog, is_candidate), None))
        return Plan(state=None)
    limit = catalog.latest.max_staleness if policy.settings is None else policy.max_staleness
    if reason := _staleness_violation(newest, fleet, limit):
        earlier = find_states(catalog, lambda piece: is_candidate(piece) and _precedes(piece, newest))
        current = newest_state(state for state in earlier if not _staleness_violation(state, fleet, 0))
        if current is not None:
            rollback = (
                f"rolled back from step {newest.step} to {current.step}, which all clusters have, "
                f"because {reason}"
            )
            return Plan(state=current, rollback=rollback)
    return Plan(state=newest)


def _may_initialize(state: State, fleet: Fleet, cluster: str, assignment: Assignment) -> bool:
    """Return whether the parts that no piece holds belong to absent clusters that have returned without them."""
    if assignment.initial & state.trunk.trained:
        return False
    return cluster in state.trunk.absent or all(name in fleet.needs for name in state.trunk.absent)


def _precedes(piece: Piece, state: State) -> bool:
    return piece.step < state.step and state.trunk.identity.includes(piece.identity, piece.step)


def _is_repeated(catalog: Catalog, policy: Policy, newest: State | None) -> bool:
    """Return whether the same command has already returned to the requested step, as before an automatic restart."""
    latest = catalog.latest
    if policy.settings is None or newest is None or newest.rollbacks != latest.rollbacks:
        return False
    return policy.settings.partition("/")[0] == latest.settings.partition("/")[0]  # the run may be extended


def _choose_requested(catalog: Catalog, step: int, newest: State | None) -> Plan:
    state = newest_state(find_states(catalog, lambda piece: piece.step == step))
    if state is None:
        steps = ", ".join(str(state.step) for state in restorable_states(catalog)) or "none"
        raise CheckpointError(
            f"{describe_damage(catalog)}step {step} cannot be restored; choose one of the restorable steps: {steps}"
        )
    # This counts as a rollback even if nothing newer is in sight, because an absent cluster may have more.
    instead = f" instead of {newest.step}" if newest is not None and newest.step != step else ""
    return Plan(state=state, rollback=f"resumed from step {step}{instead}, as train.resume_step requests")


def _staleness_violation(state: State, fleet: Fleet | None, limit: int | None) -> str:
    """Say why the experts that would be trained again are too old, or return an empty string."""
    if limit is None and state.trunk.is_masked:
        limit = min(state.step // 10, _MAX_MASKED_STEPS)
    if limit is None:
        return ""
    ages = {}
    for name, step in state.stale.items():
        may_be_current = name in state.unconfirmed and name in state.lacking
        if not may_be_current and (fleet is None or name in fleet.needs):
            ages[name] = state.step - step
    return describe_staleness(ages, limit)


def _is_uncommitted(catalog: Catalog) -> bool:
    """Return whether the run provably died before all its clusters had completed a first save or upload."""
    start = catalog.latest.start
    if catalog.damaged or start.step:
        return False
    has_bucket = any(listing.in_bucket for listing in catalog.listings)
    records = {listing.cluster: listing.first_saves for listing in catalog.listings if listing.first_saves}
    current = [piece for piece in catalog.pieces if piece.step and piece.identity.start == start]
    saved = {piece.cluster for piece in current if piece.has_trunk}

    def has_never_saved(cluster: str, witness: str) -> bool:
        if cluster in saved or has_bucket:
            return cluster not in saved
        # An empty directory proves nothing, and neither does an old copy of one.
        if cluster not in records or witness not in records:
            return False
        return records[cluster].start == records[witness].start and not any(records[cluster].steps)

    return all(any(has_never_saved(name, piece.cluster) for name in piece.participants) for piece in current)


def _refusal(catalog: Catalog, state: State | None) -> RestoreError:
    damage = describe_damage(catalog)
    if state is None:
        return RestoreError(f"{damage}the run has no other checkpoint: use a new run name to start over")
    suppliers = {source.piece.cluster for source in state.sources}
    others = [name for name in state.trunk.clusters if name not in state.members]
    lost = join_names([name for name in others if name not in suppliers] or others)
    unit = "layers" if state.trunk.is_pipeline else "experts"
    return RestoreError(
        f"{damage}cluster {lost} has no checkpoint for step {state.step}, and {state.missing.bit_count()} of its "
        f"{unit} are stored nowhere else. Restore the cluster's run directory, or start over with a new run name. To "
        "survive the loss of a disk, set train.remote_storage or fabric.backup_bandwidth_fraction"
    )


def _check_retirement(
    state: State, fleet: Fleet, policy: Policy, cluster: str, assignment: Assignment
) -> None:
    """Refuse to remove a cluster without its current experts, unless the user accepts older ones."""
    retired = [name for name in state.trunk.clusters if name not in fleet.clusters]
    if not retired:
        return
    names = ",".join(retired)
    problem = (
        f"the recipe removes {join_names(retired)}, whose experts of step {state.step} are on no remaining "
        f"cluster. To transfer these experts, first run the previous topology with placement.hand_over=[{names}]"
    )
    if assignment.initial:
        raise RestoreError(
            f"{problem}. Alternatively, copy the removed cluster's run directory next to that of {cluster}. There "
            "is no backup to restore these experts from"
        )
    for source in assignment.sources:
        saver = source.piece.cluster
        # A cluster that has this step supplies older experts only if it has passed them on since.
        owners = retired if saver in state.members else [name for name in retired if name == saver]
        if source.piece.step != state.step and not set(owners) <= set(policy.retire_from_backup):
            raise RestoreError(
                f"{problem}. If the removed cluster is gone for good, keep the new topology and add "
                f"placement.retire_from_backup=[{names}] to use its experts of step {source.piece.step} from a backup"
            )
