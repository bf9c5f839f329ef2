"""Infers where the bucket of `train.remote_storage` is, and how each cluster's uploads reach it.

An address names the bucket's cloud, but not its region. The bucket is assumed to be in the region of that cloud's first
cluster. Other clusters upload over their link to that cluster.
"""

from __future__ import annotations

import os
from dataclasses import replace

from moe_fragment.planning.catalogue.links import INTERNET_USD_PER_GB
from moe_fragment.planning.fleet import Fleet, Path
from moe_fragment.topology import Cluster, Topology
from moe_fragment.units import parse_rate

_CLOUDS = {
    "s3": "aws",
    "s3a": "aws",
    "gs": "gcp",
    "gcs": "gcp",
    "abfs": "azure",
    "abfss": "azure",
    "az": "azure",
}
"""The cloud of each URL scheme. These clouds charge for egress."""
_UPLINK_BYTES_PER_S = parse_rate("10 Gbit/s")
"""The assumed upload rate of a cluster without links. It is high, so that few uploads are predicted to be skipped."""


def bucket_neighbor(topology: Topology, address: str | None) -> Cluster | None:
    """Return the cluster in whose region the bucket at `address` is assumed to be, if any is in the bucket's cloud."""
    cloud = _CLOUDS.get((address or "").partition("://")[0])
    endpoint = os.environ.get("AWS_ENDPOINT_URL")
    if cloud is None or (cloud == "aws" and endpoint and ".amazonaws." not in endpoint):
        return None
    return next((cluster for cluster in topology.clusters if _cloud(cluster) == cloud), None)


def with_uploads(fleet: Fleet, topology: Topology, address: str | None) -> Fleet:
    """Return `fleet` with each cluster's path to the bucket at `address`. A directory needs no path."""
    if address is None or "://" not in address.removeprefix("file://"):
        return fleet
    neighbor = bucket_neighbor(topology, address)
    sites = (
        replace(site, to_bucket=_path_to_bucket(fleet, topology, index, neighbor))
        for index, site in enumerate(fleet.sites)
    )
    return replace(fleet, sites=tuple(sites))


def _path_to_bucket(fleet: Fleet, topology: Topology, index: int, neighbor: Cluster | None) -> Path | None:
    cluster = topology.clusters[index]
    internet_usd_per_gb = INTERNET_USD_PER_GB if _cloud(cluster) in _CLOUDS.values() else 0.0
    if neighbor is not None:
        if cluster.region == neighbor.region:
            return None
        path = fleet.paths[index, topology.index(neighbor.name)]
        is_priced = path.usd_per_gb or topology.link(cluster.name, neighbor.name).usd_per_gb is not None
        return path if is_priced else replace(path, usd_per_gb=internet_usd_per_gb)
    if cluster.is_local and cluster.region is None:  # Its links say nothing about this machine's uplink.
        return None
    outgoing = [path for (source, _), path in fleet.paths.items() if source == index]
    uplink = cluster.egress_bytes_per_s or _UPLINK_BYTES_PER_S
    return Path(
        bytes_per_s=max((path.bytes_per_s for path in outgoing), default=uplink),
        one_way_s=0.0,
        usd_per_gb=max([internet_usd_per_gb, *(path.usd_per_gb for path in outgoing)]),
    )


def _cloud(cluster: Cluster) -> str:
    return (cluster.region or "").partition(":")[0]
