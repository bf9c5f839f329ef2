"""Explains to the user of an export what the chosen state lacks."""

from __future__ import annotations

from moe_fragment.catalog.pieces import Catalog
from moe_fragment.catalog.restore import Plan, newest_healthy_state
from moe_fragment.catalog.states import State, find_states
from moe_fragment.prose import join_names


def stale_warnings(state: State) -> list[str]:
    """Return a warning for each cluster whose experts are older or newer than the trunk."""
    unit = "layers" if state.trunk.is_pipeline else "experts"
    warnings = []
    for cluster, step in state.stale.items():
        if step < state.step:
            origin = f"are from step {step:,}" if step else "have their initial weights"
            cause = "was absent from" if cluster in state.trunk.absent else "has no checkpoint here of"
            warnings.append(
                f"The {unit} of cluster {cluster} {origin}, {state.step - step:,} steps older than the rest of the "
                f"model, because {cluster} {cause} step {state.step:,}."
            )
    for cluster, step in state.ahead.items():
        warnings.append(
            f"The {unit} of cluster {cluster} are from a backup of step {step:,}, {step - state.step:,} steps newer "
            f"than the rest of the model, because its checkpoint of step {state.step:,} is not here."
        )
    return warnings


def describe_divergence(catalog: Catalog, state: State, option: str) -> str:
    """Say why `state` is not healthy, or return an empty string. `option` is how the user requests another step."""
    if not state.divergence:
        return ""
    healthy = newest_healthy_state(catalog, state)
    advice = "The run has no earlier healthy checkpoint"
    if healthy is not None:
        advice = f"Pass {option}{healthy.step} for the last healthy checkpoint"
    return f"step {state.step} seems to have diverged: {state.divergence}. {advice}"


def later_step_warnings(catalog: Catalog, plan: Plan, logged_step: int, advice: str) -> list[str]:
    """Say why steps after the chosen one are left out.

    `logged_step` is the newest step that a cluster has logged as saved. If the catalog lacks it, `advice` is given.
    """
    step = plan.state.step if plan.state else 0
    if plan.state is not None and plan.state.rollbacks < catalog.latest.rollbacks:
        return [f"Step {step:,} was set aside by a rollback, and is not part of the run's current history."]
    warnings = [
        f"Step {piece.step:,} cannot be exported: {piece.damage}."
        for piece in catalog.damaged
        if piece.step > step
    ]
    newest = next(find_states(catalog), None)
    stored_step = newest.step if newest else 0
    latest = max(stored_step, logged_step)
    if latest <= step or any(piece.step == latest for piece in catalog.damaged):
        return warnings
    omitted = f"Step {latest:,} is" if latest == step + 1 else f"Steps {step + 1:,} to {latest:,} are"
    if newest is None or stored_step < latest:
        return [*warnings, f"{omitted} left out: step {latest:,} was saved, but is not here. {advice}"]
    message = f"{omitted} left out."
    if newest.lacking:
        names = join_names(newest.lacking)
        subject = f"cluster {names} lacks" if len(newest.lacking) == 1 else f"clusters {names} lack"
        message = f"{omitted} left out: {subject} step {latest:,}. {advice}"
    elif newest.trunk.is_masked and newest.stale:
        message = f"{omitted} left out: the experts of cluster {join_names(newest.stale)} were masked."
    if newest.is_restorable:
        stale = join_names(f"{name}'s experts of step {older:,}" for name, older in newest.stale.items())
        message += f" Pass --step {latest} to get it{f' with {stale}' if stale else ''}."
    return [*warnings, message]
