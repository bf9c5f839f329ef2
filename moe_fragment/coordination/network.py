"""Finds the local IPv4 addresses and network interfaces that reach other hosts."""

from __future__ import annotations

import ipaddress
import socket
from typing import Literal

import psutil

from moe_fragment.schema import ConfigError
from moe_fragment.topology import Cluster


def address_in(cluster: Cluster, field: Literal["inner_network", "outer_network"]) -> str:
    """Return this host's IPv4 address on the interface or subnet named by the cluster's setting `field`.

    Return "" if the setting is unset, and raise ConfigError if this host has no such address.
    """
    network: str | None = getattr(cluster, field)
    if network is None:
        return ""
    local = _addresses()
    try:
        subnet = ipaddress.IPv4Network(network, strict=False)
    except ValueError:
        matches = [address for interface, address in local if interface == network]
        lacks = f"no interface {network} with an IPv4 address"
    else:
        matches = [address for _, address in local if ipaddress.IPv4Address(address) in subnet]
        lacks = f"no address in {network}"
    if not matches:
        listing = ", ".join(f"{interface} ({address})" for interface, address in local)
        raise ConfigError(
            f"topology.clusters: {field} of cluster {cluster.name}: {socket.gethostname()} has {lacks}; "
            f"its interfaces are {listing}"
        )
    return matches[0]


def address_towards(host: str) -> str:
    """Return the local address used to reach `host`. Raise OSError if the host is unknown or has no route."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((host, 1))  # sends nothing
        return str(probe.getsockname()[0])


def interface_of(address: str) -> str:
    """Return the name of the local interface that has `address`, or "lo" if none does."""
    return next((interface for interface, local in _addresses() if local == address), "lo")


def _addresses() -> list[tuple[str, str]]:
    """Return this machine's (interface name, IPv4 address) pairs."""
    return [
        (interface, entry.address)
        for interface, addresses in psutil.net_if_addrs().items()
        for entry in addresses
        if entry.family == socket.AF_INET
    ]
