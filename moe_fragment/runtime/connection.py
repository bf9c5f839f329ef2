"""Connects a rank to the other clusters, after checking that all have the same settings."""

from __future__ import annotations

import importlib.metadata
from collections.abc import Mapping
from dataclasses import asdict
from typing import Any

from moe_fragment.coordination.versions import COMPARED_PACKAGES, compared_version
from moe_fragment.fabric import Fabric, connect
from moe_fragment.fault_tolerance.expert_backup import ExpertBackup
from moe_fragment.fault_tolerance.watchdog import Peer
from moe_fragment.launch.startup_phases import WAITING_PHASE, announce_phase
from moe_fragment.runtime.process_group import World
from moe_fragment.runtime.rank import RankInfo
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.spelling import standard_path, standard_value
from moe_fragment.topology import Topology


def connect_to_fleet(
    config: FleetConfig,
    topology: Topology,
    world: World,
    rank: RankInfo,
    backup: ExpertBackup | None,
    facts: Mapping[str, Any],
) -> Fabric:
    """Wait for the other clusters, open the links, and make the watchdog follow the ranks that share a launcher."""
    watchdog = world.watchdog
    announce_phase(WAITING_PHASE)
    fabric = connect(
        topology,
        config.fabric.model_copy(update={"min_clusters": config.min_clusters}),
        cluster=world.cluster,
        coordinator=world.coordinator,
        facts={**shared_settings(config), **facts},
        adopted=config.placement.failed_over,
        side=not config.sync.is_pairwise,
        copies=backup.meet if backup is not None else None,
        replicas=config.mode.keeps_replicas,
        stages=config.mode.rail_groups(rank.stages),
        address=world.address,
    )
    fabric.sequence_time_s = 0.0 if config.train.shares == "auto" else None
    watchdog.exit_if_evicted(lambda: fabric.is_evicted, config.fabric.quorum_timeout_s)
    local = fabric.cluster_gather(asdict(watchdog.this))
    # A launcher terminates all its ranks when one dies, so those are the ranks to watch.
    clusters = [local] if world.store is None else fabric.gather("peers", local)
    watchdog.peers = [Peer(**peer) for cluster in clusters for peer in cluster]
    return fabric


def shared_settings(config: FleetConfig) -> dict[str, Any]:
    """Return the settings and package versions that must be equal on all clusters, keyed by display name."""
    settings: dict[str, Any] = {"having a deepspeed section": config.deepspeed is not None}
    for key, value in config.facts().items():
        path = key.removeprefix("recipe ")
        settings[f"recipe {standard_path(path)}"] = standard_value(path, value)
    for package in COMPARED_PACKAGES:
        settings[f"version of {package}"] = compared_version(package, importlib.metadata.version(package))
    return settings
