"""Seconds and bytes of an all-reduce: a ring over NCCL or gloo, a hierarchy of rings, and other ways to sum copies.

A ring moves ``2 (n - 1) / n`` of the vector through every node, each way (Patarasuk and Yuan 2009). What differs is
what a round trip costs: NCCL keeps many pieces under way, gloo two.
"""

from __future__ import annotations

from typing import Literal

from moe_fragment.planning.cost_model.network import GLOO_CEILING_BYTES_PER_S, WIRE_OVERHEAD

Backend = Literal["nccl", "gloo"]

NCCL_DELAYS = 4.5
"""One-way delays that an NCCL all-reduce takes beyond serialisation, for any number of nodes. Fitted on one row
(4 nodes, 128 MiB, 10 ms, 1 Gbit/s: 1.669 s; tc_cluster_setting, allreduce.md); the rows of 8 and 16 nodes and
of 5 and 1 ms were not used and show 4.2 to 5.6."""

NCCL_WINDOW_BYTES = 5.2e6
"""Payload that a node of an NCCL ring has under way. Fitted on one row (4 nodes, 256 MB, 50 ms, 1 Gbit/s: 7.57 s;
tc_cluster_setting, Simulate_DP.md), which holds a training loop's own work, so that it may be more; below a round trip
of 40 ms at 1 Gbit/s it limits nothing."""

GLOO_WINDOW_BYTES = 2.01e6
"""Payload that a node of a gloo ring has under way: two pieces of 1 MiB, less 4 %. Fitted on one row (8 nodes, 256 MiB,
5 ms, 2 Gbit/s: 3.562 s; tc_cluster_setting, allreduce.md)."""

GLOO_ADDED_BYTES_PER_S = 1.75e9
"""Speed at which gloo adds a piece that has come, before it asks for another. Fitted on one row (4 nodes, 256 MiB,
1 ms, 5 Gbit/s: .959 s; the same)."""

FABRIC_LATENCY_S = 0.38e-3
"""Fixed seconds of a hierarchical all-reduce inside a data centre. Fitted on the 1, 2 and 4 MiB rows of the
NCCL sweep over 4 nodes of 8 B200 (378, 391 and 430 us)."""


def ring_bytes(size_bytes: float, nodes: int) -> float:
    """Payload bytes each node sends (and receives) to all-reduce ``size_bytes`` over ``nodes``."""
    return 2 * (nodes - 1) / nodes * size_bytes


def ring_time(
    backend: Backend, size_bytes: float, nodes: int, bandwidth_bytes_per_s: float, one_way_s: float
) -> float:
    """Seconds of a ring all-reduce between nodes with one link each way; one node takes no time.

    NCCL: serialisation, or a round trip per ``NCCL_WINDOW_BYTES`` if that is longer, plus ``NCCL_DELAYS`` delays.
    gloo: see ``_gloo_ring_time``.

    Args:
        bandwidth_bytes_per_s: of each node's link, one direction.
        one_way_s: delay between any two neighbours, one way.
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
    """Two pieces are under way (``gloo/allreduce.cc``), each asked for when the one before the last has been added.

    So a pair takes a round trip, one piece's serialisation and the adding; or both pieces' serialisation, if that is
    longer. Small vectors are two pieces per node, whatever their size. Between two nodes one stream carries both pieces
    and questions, and a question waits behind a piece: nothing overlaps, up to what three nodes take.
    """
    rate, round_trip = min(bandwidth_bytes_per_s, GLOO_CEILING_BYTES_PER_S) / WIRE_OVERHEAD, 2 * one_way_s
    moved, pair = ring_bytes(size_bytes, nodes), min(GLOO_WINDOW_BYTES, size_bytes / nodes)
    serial, waiting = moved / rate, moved / pair * round_trip
    if nodes == 2:
        return min(serial + waiting, _gloo_ring_time(size_bytes, 3, bandwidth_bytes_per_s, one_way_s))
    pairs = max(serial, serial / 2 + waiting + moved / GLOO_ADDED_BYTES_PER_S)
    return pairs + min(pair / rate, 2 * round_trip)


def hierarchical_wan_bytes(size_bytes: float, nodes: int, gpus_per_node: int) -> float:
    """Payload bytes each accelerator sends to other nodes: a ring of ``nodes`` over its share of the vector."""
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
    """Seconds of reduce-scatter inside each node, all-reduce across, all-gather inside, one after another.

    A ring inside, a ring across over each accelerator's share, and ``FABRIC_LATENCY_S``.

    Args:
        intra_bytes_per_s: payload of each accelerator inside its node, one direction.
        inter_bytes_per_s: payload of each accelerator to other nodes, one direction, while all of its node send.
        one_way_s: delay between nodes, one way.

    Phases are not overlapped, so that this is an upper bound for a library that pipelines them (NCCL's sweep from
    512 MiB to 16 GiB takes 7 to 12 % less).
    """
    if nodes * gpus_per_node == 1:
        return 0.0
    inside = ring_time(backend, size_bytes, gpus_per_node, WIRE_OVERHEAD * intra_bytes_per_s, 0.0)
    across = ring_time(
        backend, size_bytes / gpus_per_node, nodes, WIRE_OVERHEAD * inter_bytes_per_s, one_way_s
    )
    return inside + across + FABRIC_LATENCY_S


SyncMethod = Literal["allreduce", "central_ps", "sharded_ps"]
"""Ways to sum copies of a vector on all nodes."""


def sync_time(
    method: SyncMethod, size_bytes: float, nodes: int, bandwidth_bytes_per_s: float, one_way_s: float
) -> float:
    """Seconds to give every node the sum of all copies.

    ``allreduce`` is one ring. ``sharded_ps`` (all-to-all, then all-gather) moves the same bytes in two collectives,
    each with its own delays. ``central_ps`` (reduce, then broadcast, both chained) moves the whole vector through
    every link twice. Source of the methods: tc_cluster_setting, Simulate_DP.md.
    """
    if nodes == 1:
        return 0.0
    if method == "allreduce":
        return ring_time("nccl", size_bytes, nodes, bandwidth_bytes_per_s, one_way_s)
    moved = ring_bytes(size_bytes, nodes) if method == "sharded_ps" else 2 * size_bytes
    return WIRE_OVERHEAD * moved / bandwidth_bytes_per_s + 2 * NCCL_DELAYS * one_way_s


Method = SyncMethod  # Released name.
