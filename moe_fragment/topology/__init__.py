"""The topology of a fleet: its clusters and the network links between them."""

from moe_fragment.topology.cluster import Cluster, Host
from moe_fragment.topology.link import Link
from moe_fragment.topology.measurements import MeasuredCompute, MeasuredLink, MeasuredRate
from moe_fragment.topology.topology import Topology, TopologyError

__all__ = [
    "Cluster",
    "Host",
    "Link",
    "MeasuredCompute",
    "MeasuredLink",
    "MeasuredRate",
    "Topology",
    "TopologyError",
]
