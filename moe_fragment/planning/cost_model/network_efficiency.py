"""What collectives reach of a network's nominal rate: inside a machine, inside a site, between sites.

Shares of the rate that a data sheet or a provider quotes. A rate that was measured is taken as it is.
"""

from __future__ import annotations

from moe_fragment.topology.link import Network

NODE_SHARE = 0.94
"""Share of NVLink's rate that is reached inside a machine: 846 of 900 GB/s, all-reduce of 16 GiB over 8 B200 (NCCL's
bus bandwidth)."""

SITE_SHARES: dict[Network, float] = {"distance_aware": 0.95, "ethernet": 0.60}
"""Shares of the rate that are reached inside a site: what NVIDIA says that a network with adaptive routing and
congestion control (Spectrum-X) carries over three tiers of switches for 100,000 GPUs, and ordinary Ethernet with its
flow collisions (press release on Colossus, 2024-10-28). A vendor's word: small sites without oversubscription do better
on ordinary Ethernet."""

ACROSS_GAIN = 1.9
"""All-reduce bandwidth between sites 10 km apart with congestion control that knows the distance, over that on ordinary
Ethernet (at most, says NVIDIA of Spectrum-XGS, 2025-09)."""


def node_rate(nominal_bytes_per_s: float) -> float:
    """Bytes per second of each rank to the others of its machine, one direction."""
    return NODE_SHARE * nominal_bytes_per_s


def site_rate(nominal_bytes_per_s: float, network: Network) -> float:
    """Bytes per second of each rank to other machines of its site, one direction."""
    return SITE_SHARES[network] * nominal_bytes_per_s


def across_rate(nominal_bytes_per_s: float, network: Network) -> float:
    """Bytes per second between two sites, one direction.

    A distance-aware network is taken to reach across what it reaches inside, ordinary Ethernet ``ACROSS_GAIN`` times
    less than that.
    """
    gain = ACROSS_GAIN if network == "ethernet" else 1.0
    return SITE_SHARES["distance_aware"] / gain * nominal_bytes_per_s
