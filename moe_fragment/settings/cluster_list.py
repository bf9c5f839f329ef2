"""Checks whether a run can change its list of clusters."""

from __future__ import annotations

from collections.abc import Sequence

from moe_fragment.prose import join_names
from moe_fragment.run_directory import stored_clusters
from moe_fragment.schema import ConfigError
from moe_fragment.settings.fleet import FleetConfig


def describe_change(before: Sequence[str], after: Sequence[str]) -> str:
    """Return a phrase such as `adds oslo and removes lima`."""
    changes = [f"adds {name}" for name in after if name not in before]
    changes += [f"removes {name}" for name in before if name not in after]
    return join_names(changes) or f"reorders the clusters to {', '.join(after)}"


def check_change(config: FleetConfig, before: Sequence[str]) -> None:
    """Raise `ConfigError` if a run with the clusters `before` cannot continue with those of `config`."""
    names, reason = config.fleet().names, config.fixed_clusters_reason
    if not set(before) & set(names):
        reason = "at least one cluster must stay to pass the model on"
    if reason:
        raise ConfigError(
            f"topology.clusters: the run in {config.run_directory} has the clusters {', '.join(before)}, but the "
            f"recipe {describe_change(before, names)}. This change is not possible: {reason}. Restore the original "
            "list to resume, or choose another name for a new run"
        )


def check_cluster_list(config: FleetConfig) -> list[str]:
    """Check whether `config` changes the list of clusters of an existing run.

    Return the previous cluster names if it does, and an empty list otherwise. This check only reads the run directory
    on this host. A newly added cluster has no saved state to compare with, so the training ranks repeat the check at
    startup.

    Raises:
        ConfigError: the run cannot continue with the new list of clusters.
    """
    names = config.fleet().names
    stored = {path.name: stored_clusters(path) for path in sorted(config.run_directory.glob("*/"))}
    stored = {name: clusters for name, clusters in stored.items() if name in clusters}
    # A retired cluster's directory keeps an outdated list.
    for before in [stored[name] for name in names if name in stored] or stored.values():
        if before != [*names]:
            check_change(config, before)
            return before
    return []
