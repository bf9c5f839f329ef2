"""Estimates what the rest of a run costs, from the planner's prices and the run's measured pace and traffic."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from statistics import median
from typing import TYPE_CHECKING, Any

from moe_fragment.observe.layout import UPLOADED, Schema
from moe_fragment.observe.recent_records import recent_records
from moe_fragment.status.cluster import ClusterTail
from moe_fragment.topology import MeasuredCompute, Topology

if TYPE_CHECKING:
    from moe_fragment.planning.fleet import Fleet

_TRAFFIC_STEPS = 4000
"""Traffic is averaged over so many steps, because the steps between two syncs or backups may send nothing."""
_RECENT_UPLOADS = 5


def estimate_cost(
    logs: Sequence[ClusterTail],
    topology: Topology,
    remote_storage: str | None,
    *,
    steps: int,
    step_s: float,
) -> dict[str, Any] | None:
    """Return the key `cost_left` of `fleet_status`, or None if nothing has a price.

    Args:
        logs: the clusters to pay for.
        topology: the run's topology.
        remote_storage: the address to which checkpoints are uploaded.
        steps: the number of steps that remain.
        step_s: the wall-clock time of a step.
    """
    try:
        fleet = _priced_fleet(topology, remote_storage)
        indices = [topology.names.index(log.directory.name) for log in logs]
        usd_per_step = sum(
            _link_usd(log, fleet, index) + _upload_usd(log, fleet, index)
            for log, index in zip(logs, indices, strict=True)
        )
    except ValueError:  # The topology is being replaced, or the planner rejects it.
        return None
    sites = [fleet.sites[index] for index in sorted(indices)]
    rent_usd = sum(site.ranks * (site.usd_per_hour or 0.0) for site in sites) * steps * step_s / 3600
    traffic_usd = usd_per_step * steps
    if not rent_usd + traffic_usd:
        return None
    stated = {cluster.name for cluster in topology.clusters if cluster.usd_per_hour is not None}
    return {
        "usd": rent_usd + traffic_usd,
        "rent_usd": rent_usd,
        "traffic_usd": traffic_usd,
        "catalogue_priced": [site.name for site in sites if site.usd_per_hour and site.name not in stated],
        "unpriced": [site.name for site in sites if site.usd_per_hour is None],
    }


def _priced_fleet(topology: Topology, remote_storage: str | None) -> Fleet:
    """Return the planner's fleet, of which only the prices are meaningful."""
    from moe_fragment.planning import fleet_of
    from moe_fragment.planning.bucket_location import with_uploads

    # The planner refuses a device of unknown speed.
    speed = MeasuredCompute(as_of="1970-01-01", matmul_tflops=1.0)
    clusters = tuple(cluster.model_copy(update={"measured": speed}) for cluster in topology.clusters)
    fleet, _ = fleet_of(topology.model_copy(update={"clusters": clusters}), dtype="fp32")
    return with_uploads(fleet, topology, remote_storage)


def _link_usd(log: ClusterTail, fleet: Fleet, index: int) -> float:
    """Return the mean price of what a cluster sends to the others in a step, including expert backups."""
    records = recent_records(log.directory, "wan", log.step, _TRAFFIC_STEPS)
    if not records:
        return 0.0
    schema = Schema.read(log.directory)
    usd_per_gb = {
        fleet.sites[target].name: path.usd_per_gb
        for (source, target), path in fleet.paths.items()
        if source == index
    }
    sent = [*map(sum, zip(*records, strict=True))][::2]
    routes = itertools.product(schema.clusters, schema.channels)
    usd = sum(size / 1e9 * usd_per_gb.get(peer, 0.0) for (peer, _), size in zip(routes, sent, strict=True))
    return float(usd / len(records))


def _upload_usd(log: ClusterTail, fleet: Fleet, index: int) -> float:
    """Return the price per step of a cluster's checkpoint uploads."""
    path = fleet.sites[index].to_bucket
    uploads = [event for event in log.events if event["kind"] == UPLOADED]
    fields = uploads[-1].get("fields") if uploads else None
    size_bytes = fields.get("size_bytes") if isinstance(fields, dict) else None
    if path is None or not isinstance(size_bytes, int):
        return 0.0
    steps = [0, *(event["step"] for event in uploads)][-_RECENT_UPLOADS - 1 :]
    distances = [later - earlier for earlier, later in itertools.pairwise(steps) if later > earlier]
    return size_bytes / 1e9 * path.usd_per_gb / median(distances) if distances else 0.0
