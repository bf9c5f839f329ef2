"""Emulates slow links on one machine by delaying each message as the topology's link would.

A directed link is a FIFO queue with a bandwidth and a latency; syncs that overlap with training have a second queue
that shares the bandwidth. The sender reserves `bytes / rate` at the end of the queue, adds the one-way latency and
jitter, and stamps the message with its delivery time. The bytes move at full speed and the receiver waits for that
time, so computation overlaps with communication as on a real link. Processes share the queues through a memory-mapped
file and rely on a common `time.monotonic()`, so all must run on one machine.

Packet loss drops no data but caps the rate at MSS / RTT * sqrt(3/2) / sqrt(loss), following Mathis et al., "The
macroscopic behavior of the TCP congestion avoidance algorithm" (1997).
"""

from __future__ import annotations

import contextlib
import fcntl
import mmap
import os
import random
import struct
import tempfile
import threading
import time
from pathlib import Path

from moe_fragment.planning.cost_model.network import lossy_rate
from moe_fragment.topology import Topology

_SLOT = struct.Struct("d")
_THREADS = threading.Lock()
"""Guards the memory-mapped link queues against other threads, because file locks only exclude other processes."""


class LinkEmulator:
    """Computes message delivery times from the bandwidth, latency, jitter and loss of the topology's links.

    Each emulated link queues its messages. The fleet's processes share these queues through a file.

    Args:
        cluster: the index of the sending cluster.
        key: the fleet id, which determines the name of the shared file.
        seed: the random seed for the jitter, which is reproducible within a process.
        side: whether the messages belong to a sync that runs in the background of training. Such messages have a
            separate queue on each link.
    """

    def __init__(
        self, topology: Topology, cluster: int, *, key: str, seed: int = 0, side: bool = False
    ) -> None:
        self._clusters = len(topology.names)
        self._cluster = cluster
        self._side = side
        self._random = random.Random(f"{seed}-{cluster}-{os.environ.get('RANK', 0)}{'-side' * side}")
        self._rate: dict[int, float] = {}
        self._delay: dict[int, float] = {}
        self._jitter: dict[int, float] = {}
        self._round_trip: dict[int, float] = {}
        for peer, name in enumerate(topology.names):
            if peer == cluster:
                continue
            link = topology.link(topology.names[cluster], name)
            back = topology.link(name, topology.names[cluster])
            self._round_trip[peer] = link.one_way_s + back.one_way_s
            lossy = lossy_rate(link.loss, max(self._round_trip[peer], 1e-6))
            self._rate[peer] = min(link.bandwidth_bytes_per_s, lossy)
            self._delay[peer] = link.one_way_s
            self._jitter[peer] = link.jitter_s
        self.path = table_path(key)
        self._file = os.open(self.path, os.O_RDWR | os.O_CREAT, 0o600)
        os.ftruncate(self._file, 2 * self._clusters**2 * _SLOT.size)
        self._table = mmap.mmap(self._file, 2 * self._clusters**2 * _SLOT.size)

    @property
    def slowest_round_trip_s(self) -> float:
        """The round-trip time to the farthest peer, without jitter."""
        return max(self._round_trip.values(), default=0.0)

    def reserve(self, peer: int, size_bytes: int) -> float:
        """Queue a message to cluster `peer` and return its arrival time on the monotonic clock."""
        slots = [((2 * self._cluster + side) * self._clusters + peer) * _SLOT.size for side in (False, True)]
        slot, other = slots[self._side], slots[not self._side]
        with _THREADS:
            fcntl.lockf(self._file, fcntl.LOCK_EX)
            try:
                start_s = max(_SLOT.unpack_from(self._table, slot)[0], time.monotonic())
                end_s = start_s + size_bytes / self._rate[peer]
                # The two queues each get half the bandwidth until one of them is empty.
                end_s += min(end_s - start_s, max(0.0, _SLOT.unpack_from(self._table, other)[0] - start_s))
                _SLOT.pack_into(self._table, slot, end_s)
            finally:
                fcntl.lockf(self._file, fcntl.LOCK_UN)
        return end_s + self._delay[peer] + self._random.uniform(0.0, self._jitter[peer])

    def close(self) -> None:
        """Unmap the file that holds the shared link queues, and delete it unless another process already has."""
        self._table.close()
        os.close(self._file)
        with contextlib.suppress(FileNotFoundError):
            self.path.unlink()


def table_path(key: str) -> Path:
    """Return the path of the file in which the processes of fleet `key` share their link queues."""
    return Path(tempfile.gettempdir()) / f"moe_fragment-links-{key}"
