"""Chooses the step and the overrides of `moe-fragment rollback`."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace

from moe_fragment.catalog.lost_experts import describe_loss, lost_clusters
from moe_fragment.catalog.pieces import Catalog, Kind, Listing
from moe_fragment.catalog.restore import Policy, newest_state, plan_restore, restorable_states
from moe_fragment.catalog.run import list_run
from moe_fragment.catalog.states import find_states
from moe_fragment.launch.late_sites import max_unreachable, overrides_to_start_with
from moe_fragment.launch.preflight import LaunchError
from moe_fragment.launch.remote.survey import survey_sites
from moe_fragment.prose import join_names
from moe_fragment.run_directory import LAUNCHED_CONFIG
from moe_fragment.schema import ConfigError
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.recipe import load_config


def rollback_overrides(config: FleetConfig, step: int | None, skip: tuple[int, int] | None) -> list[str]:
    """Return the overrides that resume a run from `step`, and skip the batches of the steps `skip`, both included.

    By default, the run returns to its newest healthy step before those batches.

    Raises:
        ConfigError: there is no such step.
        LaunchError: a cluster is unreachable, and the fleet would not start without it.
    """
    catalog = _current_catalog(config)
    if step is None:
        assert skip is not None
        step = _step_of_same_request(config, skip) or _newest_step_before(config, catalog, skip[0])
    if skip is not None and step >= skip[0]:
        raise ConfigError(f"--step: expected a step before the skipped batch {skip[0]:,}, got {step:,}")
    if config.remote_storage_path is None:  # A bucket can have steps that no disk has.
        _check_restorable(config, catalog, step)
    return [f"train.resume_step={step}", *([f"train.skip_batches={json.dumps(skip)}"] if skip else [])]


def _current_catalog(config: FleetConfig) -> Catalog:
    """List the sites. An unreachable one is assumed to hold what it has last reported."""
    listings, unreachable = survey_sites(config)
    failed_over = config.placement.failed_over
    needed = [name for name in unreachable if name not in failed_over]
    if len(needed) > max_unreachable(config, failed_over):
        remaining = len(config.fleet().names) - len(failed_over) - len(needed)
        advice = "Repeat the command once it answers."
        if remaining >= config.min_clusters and not config.mode.needs_all_clusters and _hold_model(listings):
            advice += f" Or add {' '.join(overrides_to_start_with(remaining))} to go on without it."
        raise LaunchError(f"{unreachable[needed[0]]}\nNothing has changed. {advice}")
    listings += list_run([config.run_directory / name for name in unreachable], with_remote=True).listings
    return Catalog(tuple(listings), frozenset(listing.cluster for listing in listings))


def _hold_model(listings: Sequence[Listing]) -> bool:
    """Return whether these sites hold every expert without their backups, which a rollback invalidates."""
    own = [
        replace(listing, pieces=tuple(piece for piece in listing.pieces if piece.kind is Kind.DISK))
        for listing in listings
    ]
    state = newest_state(find_states(Catalog(tuple(own), frozenset(listing.cluster for listing in own))))
    return state is not None and not state.missing


def _step_of_same_request(config: FleetConfig, skip: tuple[int, int]) -> int | None:
    """Return the step of the latest launch if it had this request, so that repeating a command discards nothing."""
    path = config.run_directory / LAUNCHED_CONFIG
    launched = load_config(path, []).train if path.is_file() else config.train
    return launched.resume_step if launched.skip_batches == skip else None


def _newest_step_before(config: FleetConfig, catalog: Catalog, first: int) -> int:
    newest = plan_restore(catalog).state
    states = [
        state
        for state in restorable_states(catalog)
        if newest is not None
        and state.step
        and newest.trunk.identity.includes(state.trunk.identity, state.step)
    ]
    usable = [
        state.step
        for state in states
        if not (state.divergence or state.ahead or lost_clusters(catalog, state))
    ]
    if earlier := [step for step in usable if step < first]:
        return earlier[-1]
    oldest = f"; the oldest is of step {usable[0]:,}" if usable else ""
    raise ConfigError(f"{config.run_directory} has no healthy checkpoint before step {first:,}{oldest}")


def _check_restorable(config: FleetConfig, catalog: Catalog, step: int) -> None:
    state = plan_restore(catalog, policy=Policy(step=step)).state
    assert state is not None
    if lost := [name for name in lost_clusters(catalog, state) if name not in config.placement.reset_experts]:
        raise ConfigError(f"step {step:,} cannot be restored: {describe_loss(lost)}")
    if state.ahead:
        raise ConfigError(
            f"step {step:,} cannot be restored: cluster {join_names(state.ahead)} has lost it, and only later experts "
            f"are left. To mix those with that step, launch the run with train.resume_step={step}"
        )
