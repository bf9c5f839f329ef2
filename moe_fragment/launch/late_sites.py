"""Decides whether `launch` goes ahead without a site that ssh cannot reach. Such a site joins once it answers."""

from __future__ import annotations

from collections.abc import Collection

from moe_fragment.launch.preflight import LaunchError, UnreachableError
from moe_fragment.observe.layout import METRICS_FILE
from moe_fragment.settings.fleet import FleetConfig

_START_TIMEOUT_S = 1
"""The reachable clusters still wait for each other, because all of them are needed for the minimum."""


def max_unreachable(config: FleetConfig, failed_over: Collection[str]) -> int:
    """Return the number of clusters without which the fleet starts, besides those that have failed over."""
    awaited = len(config.fleet().names) - len(failed_over)
    return max(0, awaited - (config.fabric.min_clusters_to_start or awaited))


def overrides_to_start_with(remaining: int) -> list[str]:
    """Return the overrides with which a fleet starts as soon as that many clusters have arrived."""
    return [f"fabric.min_clusters_to_start={remaining}", f"fabric.start_timeout={_START_TIMEOUT_S}s"]


def overrides_to_start_without(
    config: FleetConfig, failed_over: Collection[str], error: UnreachableError
) -> list[str]:
    """Return the overrides with which a run resumes without one more cluster.

    Raises:
        LaunchError: the run needs that cluster, or the user must decide.
    """
    remaining = len(config.fleet().names) - len(failed_over) - max_unreachable(config, failed_over) - 1
    if remaining < config.min_clusters or config.mode.needs_all_clusters:
        raise LaunchError(str(error))
    overrides = overrides_to_start_with(remaining)
    # A host that has never answered is probably misspelled. With `resume_step`, other settings would roll back again.
    has_trained = (config.run_directory / error.cluster / METRICS_FILE).exists()
    if not has_trained or config.train.resume_step is not None:
        raise LaunchError(f"{error}\nTo start without cluster {error.cluster}, add {' '.join(overrides)}.")
    return overrides
