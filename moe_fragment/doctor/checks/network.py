"""Whether other hosts find this one, and it them: names, addresses, interfaces, ports."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from typing import Literal

import psutil

from moe_fragment.coordination.network import address_in
from moe_fragment.doctor.background import at_once
from moe_fragment.doctor.context import Subject
from moe_fragment.doctor.finding import Finding, error, warning
from moe_fragment.doctor.machine import is_own, resolve
from moe_fragment.doctor.registry import check
from moe_fragment.schema import ConfigError
from moe_fragment.topology import Cluster

GATEWAY_PORT = 40000
"""One of those that Linux gives to gateways. Nobody listens there, and a host that can be reached says so."""
_GLOO, _NCCL = "GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"
_KNOCK_S = 3.0


@check(quick=True)
def networks(subject: Subject) -> Iterator[Finding]:
    """Whether this host is in those that the topology names."""
    fields: tuple[Literal["inner_network", "outer_network"], ...] = ("inner_network", "outer_network")
    for cluster in subject.clusters:
        for field in fields:
            try:
                address_in(cluster, field)
            except ConfigError as missing:
                yield error(
                    str(missing),
                    "correct it; where hosts have other names for the interface, give its subnet, such as 10.0.1.0/24",
                )


@check(quick=True)
def network_interfaces(subject: Subject) -> Iterator[Finding]:
    """Whether those that the environment names are there."""
    there = psutil.net_if_addrs()
    known = f"name one of {', '.join(there)}, or unset it"
    named = os.environ.get(_GLOO, "")
    if named and any(cluster.is_spread and cluster.inner_network is None for cluster in subject.clusters):
        for name in named.split(","):
            if not any(found.family == socket.AF_INET for found in there.get(name, ())):
                yield error(f"{_GLOO}: this host has no interface {name} with an IPv4 address", known)
    named = os.environ.get(_NCCL, "")
    if named and not named.startswith("^") and subject.on_accelerators:
        exact, names = named.startswith("="), named.removeprefix("=").split(",")
        if not any(
            name == wanted if exact else name.startswith(wanted) for wanted in names for name in there
        ):
            yield error(f"{_NCCL}: this host has no interface {named.removeprefix('=')}", known)


@check()
def address(subject: Subject) -> Iterator[Finding]:
    """Whether other clusters reach the clusters here where the topology says."""
    if subject.topology is None or len(subject.topology.clusters) == 1:
        return
    for cluster in subject.clusters:
        if cluster.is_local or subject.host_index(cluster):
            continue
        where = f"topology.clusters: address of cluster {cluster.name}"
        try:
            own = resolve(cluster.address)
        except OSError as failed:
            yield error(
                f"{where}: {failed}", "correct it, or add the name to the DNS or /etc/hosts of all clusters"
            )
            continue
        if is_own(own):
            continue
        yield warning(
            f"{where}: {cluster.address} is not an address of this host; other clusters are told the one from which it "
            f"calls the coordinator instead, which leads nowhere if that is behind a router",
            "correct it, or run the cluster on the host that has it; behind a router use a VPN, and the address in it",
        )


@check()
def other_clusters(subject: Subject) -> Iterator[Finding]:
    """Whether the gateways that clusters here call can be reached: those of clusters that come earlier."""
    if subject.topology is None or not subject.clusters:
        return
    last = max(subject.topology.index(cluster.name) for cluster in subject.clusters)
    called = [
        cluster
        for cluster in subject.topology.clusters[:last]
        if not cluster.is_local and cluster not in subject.clusters
    ]
    for found in at_once(_knock, called):
        yield from found


def _knock(cluster: Cluster) -> list[Finding]:
    where = f"cluster {cluster.name} at {cluster.address}"
    try:
        there = resolve(cluster.address)
    except OSError as failed:
        return [
            error(f"{where}: {failed}", "correct `address` in the topology, or add the name to /etc/hosts")
        ]
    try:
        socket.create_connection((there, GATEWAY_PORT), timeout=_KNOCK_S).close()
    except ConnectionRefusedError:
        return []
    except TimeoutError:
        return [
            warning(
                f"{where} does not answer: it is down, or a firewall drops what goes to its gateways",
                f"start it, or open TCP ports 32768 to 60999 between hosts with gateways; tried port {GATEWAY_PORT}",
            )
        ]
    except OSError as failed:
        return [
            warning(
                f"{where} cannot be reached: {failed.strerror or failed}", "see to the route, or to the VPN"
            )
        ]
    return []


def listener(port: int) -> str:
    """Who listens on a port of this machine."""
    try:
        found = psutil.net_connections("tcp")
    except psutil.AccessDenied:
        found = []
    for one in found:
        if one.laddr and one.laddr.port == port and one.status == psutil.CONN_LISTEN and one.pid:
            try:
                return f"{psutil.Process(one.pid).name()} (process {one.pid})"
            except psutil.Error:
                return f"process {one.pid}"
    return "another program"
