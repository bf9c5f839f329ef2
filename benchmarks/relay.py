"""Real packet delays on one machine, using a network namespace per cluster and a user-space relay.

Each namespace has a TUN device. The relay reads every outgoing packet, queues it on its directed link (dropping it
if the queue is full), adds latency and jitter, and writes it to the target's device. The kernel's TCP stack runs
unchanged, including windows and slow start. Optionally, a kernel token bucket (`tc qdisc tbf`) limits the rate and
the relay only adds delay.

Requires Linux, root and iproute2. Run as a program, this module is the relay; it exits when standard input closes.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import heapq
import json
import math
import os
import random
import select
import struct
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

INTERFACE = "wan0"
"""The name of the TUN device in each namespace."""
MTU_BYTES = 9000
"""The MTU. With 1500-byte packets instead of jumbo frames, the relay would be the bottleneck on fast links."""
QUEUE_S, MIN_QUEUE_BYTES = 0.2, 4_000_000
"""The capacity of a link's queue in seconds at the link rate, and its minimum in bytes."""
BURST_S, MIN_BURST_BYTES = 1e-3, 4 * MTU_BYTES
"""The token bucket's burst size in seconds at the link rate (the timer resolution), and its minimum in bytes."""
_NETWORK = 0x40000000  # CLONE_NEWNET
_SET_DEVICE, _TUN, _BARE = 0x400454CA, 0x0001, 0x1000  # TUNSETIFF, IFF_TUN, IFF_NO_PI
_BATCH = 64


@dataclass(frozen=True)
class Hop:
    """The bandwidth and latency of one direction of a link between two namespaces."""

    bytes_per_s: float
    one_way_s: float
    jitter_s: float = 0.0
    """The maximum extra delay per packet, drawn uniformly. Packets are never reordered."""


@dataclass(frozen=True)
class Network:
    """The network namespace and IP address of each cluster."""

    namespaces: tuple[str, ...]
    addresses: tuple[str, ...]


def enter(namespace: str) -> None:
    """Move the calling thread, and its future children, into a network namespace.

    Raises:
        OSError: the namespace does not exist, or this process lacks permission.
    """
    with Path(f"/run/netns/{namespace}").open("rb") as there:
        _setns(there.fileno())


@contextlib.contextmanager
def inside(namespace: str) -> Iterator[None]:
    """Run the `with` block with the calling thread in a network namespace."""
    with Path("/proc/thread-self/ns/net").open("rb") as here:
        enter(namespace)
        try:
            yield
        finally:
            _setns(here.fileno())


def _setns(descriptor: int) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.setns(descriptor, _NETWORK):
        number = ctypes.get_errno()
        raise OSError(number, f"cannot change the network namespace: {os.strerror(number)}")


@contextlib.contextmanager
def network(
    clusters: int, hops: Mapping[tuple[int, int], Hop], *, buckets: bool = False
) -> Iterator[Network]:
    """Create one namespace per cluster, connected by a relay, for the duration of the `with` block.

    Args:
        hops: the link for every ordered (source, target) pair.
        buckets: limit rates with kernel token buckets. All of a cluster's outgoing traffic then shares one rate.

    Raises:
        ValueError: `buckets` is set and a cluster's outgoing links have different rates.
        RuntimeError: the relay did not start. Its error is on standard error.
        subprocess.CalledProcessError: an iproute2 command failed, for example without root.
    """
    egress_rates = _egress_rates(hops) if buckets else {}
    names = tuple(f"moe-fragment-{os.getpid()}-{cluster}" for cluster in range(clusters))
    layout = Network(names, tuple(f"10.77.0.{cluster + 1}" for cluster in range(clusters)))
    created = []
    try:
        for name in names:
            _ip("netns", "add", name)
            created.append(name)
        config = {
            "namespaces": names,
            "addresses": layout.addresses,
            "hops": [
                [i, j, math.inf if buckets else hop.bytes_per_s, hop.one_way_s, hop.jitter_s]
                for (i, j), hop in hops.items()
            ],
        }
        relay = subprocess.Popen(
            [sys.executable, "-m", "benchmarks.relay", json.dumps(config)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            cwd=Path(__file__).parents[1],
        )
        try:
            assert relay.stdout is not None
            if relay.stdout.readline() != b"ready\n":
                raise RuntimeError("the relay between namespaces did not start")
            for cluster, rate in egress_rates.items():
                _bucket(names[cluster], rate)
            yield layout
        finally:
            relay.kill()
            relay.communicate()
    finally:
        for name in created:
            _ip("netns", "del", name)


def _egress_rates(hops: Mapping[tuple[int, int], Hop]) -> dict[int, float]:
    """Return the outgoing rate of each cluster whose rate is limited."""
    rates: dict[int, float] = {}
    for (source, _), hop in hops.items():
        if rates.setdefault(source, hop.bytes_per_s) != hop.bytes_per_s:
            raise ValueError(f"a token bucket needs equal rates on all links out of cluster {source}")
    return {source: rate for source, rate in rates.items() if rate < math.inf}


def _bucket(namespace: str, bytes_per_s: float) -> None:
    sizes = {
        "burst": max(BURST_S * bytes_per_s, MIN_BURST_BYTES),
        "limit": max(QUEUE_S * bytes_per_s, MIN_QUEUE_BYTES),
    }
    options = [word for name, size in sizes.items() for word in (name, f"{size:.0f}")]
    rate = f"{8 * bytes_per_s:.0f}bit"
    subprocess.run(
        ["tc", "-n", namespace, "qdisc", "add", "dev", INTERFACE, "root", "tbf", "rate", rate, *options],
        check=True,
    )


def _ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True)


def _device(namespace: str, address: str) -> int:
    """Create and bring up a TUN device in a namespace, and return its non-blocking file descriptor."""
    with inside(namespace):
        descriptor = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        fcntl.ioctl(descriptor, _SET_DEVICE, struct.pack("16sH", INTERFACE.encode(), _TUN | _BARE))
    _ip("-n", namespace, "address", "add", f"{address}/24", "dev", INTERFACE)
    _ip("-n", namespace, "link", "set", INTERFACE, "mtu", str(MTU_BYTES), "txqueuelen", "10000", "up")
    _ip("-n", namespace, "link", "set", "lo", "up")
    return descriptor


class Queue:
    """A drop-tail queue that computes packet delivery times for one directed link."""

    def __init__(self, hop: Hop) -> None:
        self._hop = hop
        self._limit_s = max(QUEUE_S, 4 * hop.one_way_s, MIN_QUEUE_BYTES / hop.bytes_per_s)
        self._free_at_s = self._last_s = 0.0

    def due_s(self, size: int, now_s: float, late: float = 0.0) -> float | None:
        """Return the delivery time of a packet of `size` bytes, or None if the queue is full.

        `now_s` must not decrease between calls. `late` is the fraction of the maximum jitter to add, from 0 to 1.
        """
        begins = max(self._free_at_s, now_s)
        if begins - now_s > self._limit_s:
            return None
        self._free_at_s = begins + size / self._hop.bytes_per_s
        due = self._free_at_s + self._hop.one_way_s + late * self._hop.jitter_s
        self._last_s = max(self._last_s, due)
        return self._last_s


def relay(namespaces: Sequence[str], addresses: Sequence[str], hops: Sequence[Sequence[float]]) -> None:
    """Forward packets between the namespaces until standard input closes."""
    devices = [_device(name, address) for name, address in zip(namespaces, addresses, strict=True)]
    by_address = {bytes(map(int, address.split("."))): at for at, address in enumerate(addresses)}
    queues = {(int(i), int(j)): Queue(Hop(*rest)) for i, j, *rest in hops}
    waiting: list[tuple[float, int, int, bytes]] = []
    sequence = 0
    print("ready", flush=True)
    while True:
        now = time.monotonic()
        while waiting and waiting[0][0] <= now:
            *_, target, packet = heapq.heappop(waiting)
            with contextlib.suppress(BlockingIOError):
                os.write(devices[target], packet)
        wait = max(0.0, waiting[0][0] - now) if waiting else None
        ready, _, _ = select.select([*devices, sys.stdin], [], [], wait)
        if sys.stdin in ready:
            return
        for descriptor in ready:
            source = devices.index(descriptor)
            for _ in range(_BATCH):
                try:
                    packet = os.read(descriptor, MTU_BYTES)
                except BlockingIOError:
                    break
                target = by_address.get(packet[16:20])
                if packet[0] >> 4 != 4 or target is None or target == source:
                    continue  # for example IPv6 neighbor discovery
                due = queues[source, target].due_s(len(packet), time.monotonic(), random.random())
                if due is not None:
                    sequence += 1
                    heapq.heappush(waiting, (due, sequence, target, packet))


if __name__ == "__main__":
    relay(**json.loads(sys.argv[1]))
