"""Tests the all-reduce models against held-out measurements and for monotonicity."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from moe_fragment.planning.cost_model.all_reduce import (
    FABRIC_LATENCY_S,
    GLOO_WINDOW_BYTES,
    Backend,
    hierarchical_time,
    hierarchical_wan_bytes,
    ring_bytes,
    ring_time,
    sync_time,
)
from moe_fragment.planning.cost_model.network import WIRE_OVERHEAD

GBPS = 1e9 / 8
rates = st.floats(1e3, 1e12)
nodes = st.integers(1, 1000)
sizes = st.floats(1, 1e12)
delays = st.floats(0, 1)
more = st.floats(1, 100)
backends = pytest.mark.parametrize("backend", ["nccl", "gloo"])

MEASURED_MS = [
    # BinhangYuan/tc_cluster_setting, results/allreduce.md: nodes, MiB, ms one way, Gbit/s, gloo, NCCL.
    (4, 128, 1, 5, 485, 329),
    (4, 128, 5, 2, 1517, 835),
    (4, 256, 10, 1, 5909, 3298),
    (8, 128, 1, 5, 537, 383),
    (8, 128, 5, 2, 1814, 970),
    (8, 128, 10, 1, 3582, 1940),
    (8, 256, 10, 1, 6999, 3841),
    (16, 128, 1, 5, 612, 410),
    (16, 128, 10, 1, 3873, 2076),
    (16, 256, 5, 2, 3861, 2057),
]


@pytest.mark.parametrize(("count", "mib", "delay_ms", "gbps", "gloo_ms", "nccl_ms"), MEASURED_MS)
def test_rings_over_delayed_links(
    count: int, mib: int, delay_ms: float, gbps: float, gloo_ms: float, nccl_ms: float
) -> None:
    link = mib * 2**20, count, gbps * GBPS, delay_ms / 1e3
    assert ring_time("nccl", *link) * 1e3 == pytest.approx(nccl_ms, rel=0.01)
    assert ring_time("gloo", *link) * 1e3 == pytest.approx(gloo_ms, rel=0.06)


def test_a_small_vector_costs_gloo_round_trips() -> None:
    """One kilobyte on a fast link with 20 ms latency takes 2 (n - 1) round trips."""
    for count in (2, 3, 8):
        assert ring_time("gloo", 1024, count, GBPS, 0.02) == pytest.approx(2 * (count - 1) * 0.04, rel=0.01)


def test_slow_link_hides_gloo_latency_except_with_two_nodes() -> None:
    size, rate, one_way_s = 2**30, 1e6, 0.01
    added = {
        count: ring_time("gloo", size, count, rate, one_way_s) - ring_time("gloo", size, count, rate, 0)
        for count in (2, 4)
    }
    assert added[4] == pytest.approx(4 * one_way_s)
    turns = ring_bytes(size, 2) / GLOO_WINDOW_BYTES
    assert added[2] == pytest.approx(turns * 2 * one_way_s)


def test_ring_bytes_by_hand() -> None:
    assert ring_bytes(123_386_880, 4) == 185_080_320  # Adnan082/diloco-measured, counted there
    assert ring_bytes(100, 1) == 0


@backends
@given(size=sizes, count=nodes, rate=rates, delay=delays, factor=more)
def test_rings_are_monotone(
    backend: Backend, size: float, count: int, rate: float, delay: float, factor: float
) -> None:
    time = ring_time(backend, size, count, rate, delay)
    assert time >= ring_bytes(size, count) / rate
    assert ring_time(backend, size * factor, count, rate, delay) >= time
    assert ring_time(backend, size, count + 1, rate, delay) >= time
    assert ring_time(backend, size, count, rate, delay * factor) >= time
    assert ring_time(backend, size, count, rate * factor, delay) <= time


@pytest.mark.parametrize(
    ("mib", "bus_gb_per_s"),
    # A published NCCL sweep over 4 nodes of 8 B200, as bus bandwidth; the latency was fitted on 1 to 4 MiB.
    [(16, 64.43), (64, 156.74), (512, 326.9), (4096, 377.34), (16384, 381.8)],
)
def test_hierarchy_of_b200(mib: int, bus_gb_per_s: float) -> None:
    measured = ring_bytes(mib * 2**20, 32) / (bus_gb_per_s * 1e9)
    assert hierarchical_time(mib * 2**20, 4, 8, 900e9, 50e9) == pytest.approx(measured, rel=0.15)


def test_inter_node_bytes_are_independent_of_gpus_per_node() -> None:
    for gpus in (1, 4, 8):
        assert gpus * hierarchical_wan_bytes(2**32, 4, gpus) == pytest.approx(ring_bytes(2**32, 4))


@backends
def test_a_hierarchy_of_one_tier_is_a_ring(backend: Backend) -> None:
    """`hierarchical_time` takes payload rates, whereas `ring_time` takes wire rates."""
    size, fast, slow, one_way_s = 2**28, 4e8, 1e7, 0.02
    tiers = {"backend": backend, "one_way_s": one_way_s}
    one_node = hierarchical_time(size, 1, 8, fast, slow, **tiers)
    assert one_node == FABRIC_LATENCY_S + ring_time(backend, size, 8, WIRE_OVERHEAD * fast, 0)
    one_each = hierarchical_time(size, 8, 1, fast, slow, **tiers)
    assert one_each == FABRIC_LATENCY_S + ring_time(backend, size, 8, WIRE_OVERHEAD * slow, one_way_s)
    assert hierarchical_time(size, 1, 1, fast, slow, **tiers) == 0


@backends
@given(size=sizes, count=nodes, gpus=st.integers(1, 64), rate=rates, delay=delays, factor=more)
def test_hierarchies_are_monotone(
    backend: Backend, size: float, count: int, gpus: int, rate: float, delay: float, factor: float
) -> None:
    def time(size: float = size, count: int = count, inter: float = rate, delay: float = delay) -> float:
        return hierarchical_time(size, count, gpus, 1e9, inter, backend=backend, one_way_s=delay)

    result = time()
    assert result >= hierarchical_wan_bytes(size, count, gpus) / rate
    assert time(size=size * factor) >= result
    assert time(count=count + 1) >= result
    assert time(delay=delay * factor) >= result
    assert time(inter=rate * factor) <= result


@pytest.mark.parametrize(
    ("count", "gbps", "delay_ms"), [(4, 5, 1), (4, 2, 5), (4, 1, 10), (8, 5, 1), (8, 2, 5), (8, 1, 10)]
)
def test_sync_methods_rank_as_published(count: int, gbps: float, delay_ms: float) -> None:
    # tc_cluster_setting, results/Simulate_DP.md, 256 MB: in all six settings all-reduce, sharded, central.
    link = 256e6, count, gbps * GBPS, delay_ms / 1e3
    ring, sharded, central = (
        sync_time(method, *link) for method in ("allreduce", "sharded_ps", "central_ps")
    )
    assert ring < sharded < central


@pytest.mark.parametrize(("count", "megabytes"), [(4, 256), (8, 256), (4, 1024)])
def test_high_latency_slows_the_ring_most(count: int, megabytes: int) -> None:
    """At 50 ms the ring is window-limited. Only the first case was used for fitting."""
    measured = {(4, 256): 7.57, (8, 256): 8.27, (4, 1024): 29.83}[count, megabytes]
    link = megabytes * 1e6, count, GBPS, 0.05
    ring, sharded, central = (
        sync_time(method, *link) for method in ("allreduce", "sharded_ps", "central_ps")
    )
    assert sharded < central < ring
    assert ring == pytest.approx(measured, rel=0.07)


def test_a_single_node_syncs_for_free() -> None:
    assert sync_time("central_ps", 1e9, 1, 1e9, 0.1) == 0
