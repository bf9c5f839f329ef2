"""Estimates the time and traffic of ring all-reduce, hierarchical all-reduce and parameter servers.

NCCL and gloo are modelled separately. NCCL keeps many chunks in flight. gloo keeps only two, so it is more sensitive to
latency.

Unless stated otherwise, each constant in this module is fitted to one published measurement. The measurements are in
allreduce.md in the repository BinhangYuan/tc_cluster_setting.
"""

from __future__ import annotations

from typing import Literal

from moe_fragment.planning.cost_model.network import GLOO_CEILING_BYTES_PER_S, WIRE_OVERHEAD

Backend = Literal["nccl", "gloo"]

NCCL_DELAYS = 4.5
"""One-way latencies that an NCCL all-reduce adds to its transmission time, for any node count. Fitted on 4
nodes, 128 MiB, 10 ms, 1 Gbit/s (1.669 s); the other measurements give 4.2 to 5.6."""

NCCL_WINDOW_BYTES = 5.2e6
"""Bytes in flight per node of an NCCL ring, which is no bottleneck below 40 ms RTT at 1 Gbit/s. Fitted on 4 nodes, 256
MB, 50 ms, 1 Gbit/s (7.57 s; Simulate_DP.md). That time includes training-loop overhead, so the true window may be
larger."""

GLOO_WINDOW_BYTES = 2.01e6
"""Bytes in flight per node of a gloo ring: two 1 MiB chunks minus 4 %. Fitted on 8 nodes, 256 MiB, 5 ms, 2
Gbit/s (3.562 s)."""

GLOO_ADDED_BYTES_PER_S = 1.75e9
"""Rate at which gloo sums a received chunk. Fitted on 4 nodes, 256 MiB, 1 ms, 5 Gbit/s (0.959 s)."""

FABRIC_LATENCY_S = 0.38e-3
"""Fixed latency of a hierarchical all-reduce in a data centre. Fitted on an NCCL sweep over 4 nodes of 8 B200 at
1, 2 and 4 MiB (378, 391 and 430 us)."""


def ring_bytes(size_bytes: float, nodes: int) -> float:
    """Return the bytes that each node sends in a ring all-reduce: `2 (n - 1) / n * size` (Patarasuk and Yuan 2009)."""
    return 2 * (nodes - 1) / nodes * size_bytes


def ring_time(
    backend: Backend, size_bytes: float, nodes: int, bandwidth_bytes_per_s: float, one_way_s: float
) -> float:
    """Estimate the seconds of a ring all-reduce, given each link's bandwidth and one-way latency.

    NCCL's throughput is limited by the bandwidth, and by the TCP window of `NCCL_WINDOW_BYTES` per round trip. RDMA has
    no such window. The estimate adds a fixed delay of `NCCL_DELAYS` times the latency.

    gloo keeps only two chunks in flight, so it waits one round trip per pair of chunks. See `_gloo_ring_time` for its
    formula.
    """
    if nodes == 1:
        return 0.0
    if backend == "gloo":
        return _gloo_ring_time(size_bytes, nodes, bandwidth_bytes_per_s, one_way_s)
    moved = ring_bytes(size_bytes, nodes)
    serial = WIRE_OVERHEAD * moved / bandwidth_bytes_per_s
    windows = moved * 2 * one_way_s / NCCL_WINDOW_BYTES
    return max(serial, windows) + NCCL_DELAYS * one_way_s


def _gloo_ring_time(size_bytes: float, nodes: int, bandwidth_bytes_per_s: float, one_way_s: float) -> float:
    """Estimate the duration of gloo's ring all-reduce, in seconds.

    gloo splits even small tensors into at least two chunks per node (`gloo/allreduce.cc`). It keeps two chunks in
    flight: chunk i is requested only after chunk i - 2 has been summed. Each pair of chunks takes the longer of:

    * one round trip, plus the time to transmit one chunk, plus the time to sum the data;
    * the time to transmit both chunks.

    With two nodes, requests queue behind data on the same connection, so round trips and transmissions add up. That
    estimate is capped at the time for three nodes.
    """
    rate, round_trip = min(bandwidth_bytes_per_s, GLOO_CEILING_BYTES_PER_S) / WIRE_OVERHEAD, 2 * one_way_s
    moved, pair = ring_bytes(size_bytes, nodes), min(GLOO_WINDOW_BYTES, size_bytes / nodes)
    serial, waiting = moved / rate, moved / pair * round_trip
    if nodes == 2:
        return min(serial + waiting, _gloo_ring_time(size_bytes, 3, bandwidth_bytes_per_s, one_way_s))
    pairs = max(serial, serial / 2 + waiting + moved / GLOO_ADDED_BYTES_PER_S)
    return pairs + min(pair / rate, 2 * round_trip)


def hierarchical_wan_bytes(size_bytes: float, nodes: int, gpus_per_node: int) -> float:
    """Return the bytes that each GPU sends to other nodes in a hierarchical all-reduce.

    The tensor is split evenly among a node's GPUs. Each GPU all-reduces its part in a ring across the nodes.
    """
    return ring_bytes(size_bytes / gpus_per_node, nodes)


def hierarchical_time(
    size_bytes: float,
    nodes: int,
    gpus_per_node: int,
    intra_bytes_per_s: float,
    inter_bytes_per_s: float,
    *,
    backend: Backend = "nccl",
    one_way_s: float = 0.0,
) -> float:
    """Estimate the duration of a hierarchical all-reduce, in seconds.

    The estimate is the sum of an intra-node reduce-scatter, an inter-node all-reduce, an intra-node all-gather and a
    fixed latency. NCCL overlaps these phases, so it is 7 to 12 % faster than estimated for tensors of 512 MiB to 16
    GiB.

    Both bandwidths are payload rates per GPU while all GPUs send. `one_way_s` is the latency between nodes.
    """
    if nodes * gpus_per_node == 1:
        return 0.0
    inside = ring_time(backend, size_bytes, gpus_per_node, WIRE_OVERHEAD * intra_bytes_per_s, 0.0)
    across = ring_time(
        backend, size_bytes / gpus_per_node, nodes, WIRE_OVERHEAD * inter_bytes_per_s, one_way_s
    )
    return inside + across + FABRIC_LATENCY_S


SyncMethod = Literal["allreduce", "central_ps", "sharded_ps"]
"""Data-parallel sync methods: a ring all-reduce, or a central or sharded parameter server."""


def sync_time(
    method: SyncMethod, size_bytes: float, nodes: int, bandwidth_bytes_per_s: float, one_way_s: float
) -> float:
    """Estimate the duration of one data-parallel sync, in seconds. `method` is one of:

    * `allreduce`: an NCCL ring all-reduce.
    * `sharded_ps`: a sharded parameter server (all-to-all, then all-gather). It moves as many bytes as the ring, with
      twice the latency.
    * `central_ps`: a central parameter server (chained reduce, then broadcast). The tensor crosses every link twice.

    Use the result only to rank the methods. Published measurements include training-loop overhead and are up to 1.7
    times longer.

    The methods are those of Simulate_DP.md in the repository BinhangYuan/tc_cluster_setting.
    """
    if nodes == 1:
        return 0.0
    if method == "allreduce":
        return ring_time("nccl", size_bytes, nodes, bandwidth_bytes_per_s, one_way_s)
    moved = ring_bytes(size_bytes, nodes) if method == "sharded_ps" else 2 * size_bytes
    return WIRE_OVERHEAD * moved / bandwidth_bytes_per_s + 2 * NCCL_DELAYS * one_way_s


Method = SyncMethod  # Released name.
