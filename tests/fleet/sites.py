"""Three sites on delayed links, each in network namespaces behind a default-deny firewall. Needs root and nftables.

`ada` is behind NAT, `bob` is behind a mapped port, and `cyd` has a public address. `ada` and `bob` have the same
private address, as containers do.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import shutil
import socket
import subprocess
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import pytest

from benchmarks.relay import INTERFACE, Hop, inside, network
from moe_fragment.doctor.firewall import FirewallRule
from moe_fragment.topology.address import split_address

NAMES = ("ada", "bob", "cyd")
PRIVATE = "172.17.0.2"
_ALL_PROTOCOLS = 3  # ETH_P_ALL

needs_sites = pytest.mark.skipif(
    os.geteuid() != 0 or not all(map(shutil.which, ("ip", "nft"))) or not os.path.exists("/dev/net/tun"),
    reason="needs root, iproute2, nftables and /dev/net/tun",
)


@dataclass
class Sites:
    edges: dict[str, str]
    """The namespace that has each site's public address."""
    hosts: dict[str, str]
    """The namespace in which each cluster runs."""
    public: dict[str, str]

    def set_firewalls(self, rules: Sequence[FirewallRule]) -> None:
        """Drop all inbound connections except those of `rules`. `ada` opens nothing; `cyd` has the coordinator."""
        inbound, forwarded = ({name: [] for name in NAMES} for _ in range(2))
        for rule in rules:
            ports = range(rule.first_port, rule.last_port + 1)
            if rule.forwarded_from:
                for public, port in enumerate(ports, split_address(rule.forwarded_from)[1]):
                    forwarded[rule.cluster].append(f"tcp dport {public} dnat ip to {PRIVATE}:{port}")
            elif rule.cluster != "ada":
                inbound[rule.cluster or "cyd"] += [f"tcp dport {port} accept" for port in ports]
        for name, edge in self.edges.items():
            allowed = [f'iifname != "{INTERFACE}" accept', "ct state established,related accept"]
            chains = {
                "filter hook input priority 0; policy drop": [*allowed, *inbound[name]],
                "filter hook forward priority 0; policy drop": [*allowed, "ct status dnat accept"],
                "nat hook prerouting priority -100": [
                    f'iifname "{INTERFACE}" {to}' for to in forwarded[name]
                ],
                "nat hook postrouting priority 100": [f'oifname "{INTERFACE}" masquerade'],
            }
            lines = ["table inet firewall {"]
            for number, (hook, statements) in enumerate(chains.items()):
                lines += [f"chain chain{number} {{", f"type {hook};", *statements, "}"]
            ruleset = "\n".join([*lines, "}", ""])
            subprocess.run(
                ["ip", "netns", "exec", edge, "nft", "-f", "-"], input=ruleset, text=True, check=True
            )

    @contextlib.contextmanager
    def capture(self) -> Iterator[bytearray]:
        """Record the packets of all links. Each pair of sites includes `ada` or `bob`."""
        packets, stopped = bytearray(), threading.Event()

        def record(edge: str) -> None:
            with inside(edge), socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as tap:
                tap.setsockopt(socket.SOL_SOCKET, 33, 1 << 26)  # SO_RCVBUFFORCE
                tap.bind((INTERFACE, _ALL_PROTOCOLS))
                tap.settimeout(0.2)
                while not stopped.is_set():
                    with contextlib.suppress(TimeoutError):
                        packets.extend(tap.recv(1 << 16))

        threads = [threading.Thread(target=record, args=(self.edges[name],)) for name in NAMES[:2]]
        for thread in threads:
            thread.start()
        try:
            yield packets
        finally:
            stopped.set()
            for thread in threads:
                thread.join()


@contextlib.contextmanager
def three_sites(rtt_s: float = 0.04) -> Iterator[Sites]:
    hops = dict.fromkeys(itertools.permutations(range(3), 2), Hop(math.inf, rtt_s / 2))
    with network(3, hops) as wan, contextlib.ExitStack() as stack:
        edges = dict(zip(NAMES, wan.namespaces, strict=True))
        hosts = {**edges}
        for name in NAMES[:2]:
            edge, host = edges[name], f"{edges[name]}-inner"
            hosts[name] = host
            _ip(f"netns add {host}")
            stack.callback(_ip, f"netns del {host}")
            _ip(f"-n {edge} link add lan type veth peer name eth0 netns {host}")
            for namespace, device, address in ((edge, "lan", "172.17.0.1"), (host, "eth0", PRIVATE)):
                _ip(f"-n {namespace} address add {address}/24 dev {device}")
                _ip(f"-n {namespace} link set {device} up")
            _ip(f"-n {host} link set lo up")
            _ip(f"-n {host} route add default via 172.17.0.1")
            with inside(edge), open("/proc/sys/net/ipv4/ip_forward", "w") as setting:
                setting.write("1")
        yield Sites(edges, hosts, dict(zip(NAMES, wan.addresses, strict=True)))


def _ip(arguments: str) -> None:
    subprocess.run(["ip", *arguments.split()], check=True)
