"""Asks the sites which checkpoints they hold now. The launcher's copy of a listing outlives a lost disk."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

from moe_fragment.catalog.disk import list_directory
from moe_fragment.catalog.pieces import Listing
from moe_fragment.catalog.run import LISTING
from moe_fragment.launch.preflight import LaunchError
from moe_fragment.launch.remote.agent import LIST
from moe_fragment.launch.remote.connection import AgentConnection
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.topology import Cluster


def survey_sites(config: FleetConfig) -> tuple[list[Listing], dict[str, LaunchError]]:
    """Return the listings of the clusters that answer, and the error of each other cluster."""
    listings = []
    unreachable = {}
    clusters = config.fleet().clusters
    with ThreadPoolExecutor(len(clusters)) as threads:
        attempts = {cluster.name: threads.submit(_list_site, config, cluster) for cluster in clusters}
    for name, attempt in attempts.items():
        try:
            listings.append(attempt.result())
        except LaunchError as error:
            unreachable[name] = error
    return listings, unreachable


def _list_site(config: FleetConfig, cluster: Cluster) -> Listing:
    if cluster.is_local:
        return list_directory(config.run_directory / cluster.name)
    request = {"do": LIST, "directory": f"{config.out}/{config.name}/{cluster.name}"}
    with AgentConnection(cluster, request) as connection:
        if not (line := connection.stdout.readline()):
            raise LaunchError(f"cluster {cluster.name} has not listed its checkpoints")
        return LISTING.validate_json(line)
