"""Checks that the sections of a fleet's configuration fit each other and the topology."""

from __future__ import annotations

from collections.abc import Collection

from moe_fragment.schema import FieldError
from moe_fragment.settings.experts import PlacementConfig
from moe_fragment.settings.fabric import FabricConfig
from moe_fragment.topology import Topology


def check_cluster_names(field: str, names: Collection[str], topology: Topology) -> None:
    """Raise `FieldError` if `field` names a cluster that the topology lacks."""
    for name in names:
        if name not in topology.names:
            raise FieldError(
                f"{field}.{name}", f"unknown cluster, expected one of {', '.join(topology.names)}"
            )


def check_fabric(fabric: FabricConfig, topology: Topology) -> None:
    """Raise `FieldError` if the `fabric` section does not suit the topology."""
    if fabric.emulate and not topology.is_local:
        raise FieldError(
            "fabric.emulate", "links can be emulated on one machine only, but the topology lists `hosts`"
        )
    for field in ("min_clusters", "min_clusters_to_start"):
        if (count := getattr(fabric, field) or 0) > len(topology.names):
            raise FieldError(
                f"fabric.{field}",
                f"expected at most the number of clusters ({len(topology.names)}), got {count}",
            )
    if fabric.object_store is None:
        return
    if fabric.emulate or topology.coordinator is not None:
        raise FieldError(
            "fabric.emulate" if fabric.emulate else "topology.coordinator",
            "has no effect with fabric.object_store, where clusters do not connect to each other; remove it",
        )


def check_retirement(placement: PlacementConfig, topology: Topology, fixed_clusters_reason: str) -> None:
    """Raise `FieldError` if clusters cannot retire as `placement` asks. A reason forbids any hand-over."""
    retiring = placement.hand_over
    check_cluster_names("placement.hand_over", retiring, topology)
    if retiring and fixed_clusters_reason:
        raise FieldError("placement.hand_over", f"{fixed_clusters_reason}; remove placement.hand_over")
    if set(retiring) == set(topology.names):
        raise FieldError(
            "placement.hand_over", "lists every cluster, but one must stay to receive the experts"
        )
    for name in placement.retire_from_backup:
        if name in topology.names:
            raise FieldError(
                "placement.retire_from_backup",
                f"cannot retire cluster {name} while it is still in the topology; remove it from the topology",
            )
