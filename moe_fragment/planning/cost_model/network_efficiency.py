"""Estimates the bandwidth that collectives achieve, as a fraction of the hardware's nominal bandwidth.

The planner applies these fractions only to nominal figures. It uses a measured bandwidth unchanged.
"""

from __future__ import annotations

from moe_fragment.topology.link import Network

NODE_SHARE = 0.94
"""Achieved fraction of NVLink bandwidth: 846 of 900 GB/s NCCL bus bandwidth in a 16 GiB all-reduce on 8 B200."""

SITE_SHARES: dict[Network, float] = {"distance_aware": 0.95, "ethernet": 0.60}
"""Achieved fraction of inter-node bandwidth with adaptive routing and congestion control (Spectrum-X), and on
ordinary Ethernet. These are NVIDIA's claims for 100,000 GPUs (Colossus press release, 2024-10-28); small
Ethernet sites without oversubscription do better."""

ACROSS_GAIN = 1.9
"""All-reduce speedup of distance-aware congestion control over ordinary Ethernet for sites 10 km apart. NVIDIA
claims up to this factor for Spectrum-XGS (2025-09)."""


def node_rate(nominal_bytes_per_s: float) -> float:
    """Return the achievable bandwidth per rank inside a node."""
    return NODE_SHARE * nominal_bytes_per_s


def site_rate(nominal_bytes_per_s: float, network: Network) -> float:
    """Return the achievable bandwidth per rank between the nodes of a cluster."""
    return SITE_SHARES[network] * nominal_bytes_per_s


def across_rate(nominal_bytes_per_s: float, network: Network) -> float:
    """Return the achievable bandwidth between two clusters.

    The result is a fraction of the nominal bandwidth. A `distance_aware` network has congestion control for long links,
    and is assumed to reach the same fraction as inside a cluster. For `ethernet`, that fraction is divided by the
    constant `ACROSS_GAIN`.
    """
    gain = ACROSS_GAIN if network == "ethernet" else 1.0
    return SITE_SHARES["distance_aware"] / gain * nominal_bytes_per_s
