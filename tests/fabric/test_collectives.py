"""Tests for cross-cluster collectives: bit-identical results, exact byte counts and the side rail."""

from __future__ import annotations

import threading
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from moe_fragment.fabric import Fabric
from moe_fragment.fabric.collectives import all_gather, all_reduce, butterfly, mixing_round
from tests.fabric.pair import LARGE, fabrics, together
from tests.patience import scale_timeout


def sent(fabric: Fabric) -> int:
    """Return the payload bytes sent since the last call."""
    return sum(traffic.sent for traffic in fabric.meter.drain().values())


@settings(max_examples=40, deadline=None)
@given(
    clusters=st.integers(1, 8),
    out=st.sets(st.integers(0, 7), max_size=7),
    size=st.sampled_from([0, 1, 7, 64, LARGE]),
    act=st.sampled_from([all_reduce, butterfly]),
)
@pytest.mark.slow
def test_all_reduce_over_a_subset_of_clusters(clusters: int, out: set[int], size: int, act: Any) -> None:
    among = tuple(cluster for cluster in range(clusters) if cluster not in out) or (0,)
    vectors = [torch.randn(size, generator=torch.Generator().manual_seed(at)) for at in range(clusters)]
    expected = torch.stack([vectors[cluster].double() for cluster in among]).sum(0)

    def run(fabric: Fabric) -> Any:
        vector = vectors[fabric.cluster].clone()
        fabric.begin_step(0)
        for _ in range(2):  # non-participants must keep their sequence numbers aligned
            vector = vectors[fabric.cluster].clone()
            ok, _ = fabric.collective(act, vector, "trunk", among).wait()
            assert ok
        return vector

    results = together(fabrics(clusters), run)
    for cluster, result in enumerate(results):
        if cluster in among:
            assert torch.equal(result, results[among[0]])
            torch.testing.assert_close(result.double(), expected, rtol=1e-5, atol=1e-5)
        else:
            assert torch.equal(result, vectors[cluster])


@pytest.mark.parametrize("clusters", [2, 3, 4, 8])
def test_bytes_sent_match_the_closed_forms(clusters: int) -> None:
    """Ring-equivalent all-reduce 2 (C - 1) / C S, all-gather (C - 1) S, butterfly log2 C S, mixing S."""
    size = 840  # divisible by every cluster count

    def run(fabric: Fabric) -> Any:
        fabric.begin_step(0)
        ratios = []
        among = fabric.all_clusters
        for act, more in ((all_reduce, ()), (butterfly, ()), (mixing_round, (0,))):
            fabric.collective(act, torch.ones(size), "trunk", among, *more).wait()
            ratios.append(sent(fabric) / (4 * size))
        fabric.collective(all_gather, torch.ones(100, dtype=torch.uint8), "trunk", among).wait()
        return [*ratios, sent(fabric) / 100]

    for ratios in together(fabrics(clusters), run):
        rounds = {2: 1, 4: 2, 8: 3}.get(clusters)
        assert ratios[0] == pytest.approx(2 * (clusters - 1) / clusters)
        assert ratios[1] == rounds if rounds else ratios[1] <= 2
        assert ratios[2:] == [1, clusters - 1]


@pytest.mark.parametrize("clusters", range(1, 9))
def test_mixing_preserves_the_mean_and_converges(clusters: int) -> None:
    """With 2^m clusters, m rounds give the exact average."""
    values = torch.arange(1.0, clusters + 1)

    def run(fabric: Fabric) -> Any:
        vector = values[fabric.cluster].repeat(5)
        seen = []
        for number in range(12):
            fabric.begin_step(number)
            fabric.collective(mixing_round, vector, "trunk", fabric.all_clusters, number).wait()
            seen.append(float(vector[0]))
        return seen

    results = torch.tensor(together(fabrics(clusters), run)).view(clusters, 12)
    torch.testing.assert_close(results.mean(0), values.mean().expand(12))
    assert (results[:, -1] - values.mean()).abs().max() < 0.02
    if clusters in (1, 2, 4, 8):
        rounds = clusters.bit_length() - 1
        assert torch.equal(results[:, max(rounds, 1) - 1], values.mean().expand(clusters))


def test_gathers_payloads_of_any_size() -> None:
    """Payload sizes may differ between clusters and may be zero (pytorch#156627)."""
    payloads = [torch.full((size,), size % 251, dtype=torch.uint8) for size in (0, 3, 2 * LARGE)]

    def run(fabric: Fabric) -> Any:
        fabric.begin_step(0)
        return fabric.collective(all_gather, payloads[fabric.cluster], "trunk", (0, 1, 2)).wait()

    for ok, received in together(fabrics(3), run):
        assert ok
        assert all(torch.equal(one, other) for one, other in zip(received, payloads, strict=True))


def test_step_failure_aborts_an_overlapped_collective() -> None:
    """The other cluster is stuck, and sends nothing on either rail."""
    done = threading.Event()

    def run(fabric: Fabric) -> Any:
        fabric.begin_step(0)
        if fabric.cluster:
            return done.wait(scale_timeout(10.0))
        assert fabric._gateway.side is not None
        fabric._gateway.side._patience_s = 1e3
        overlapped = fabric.overlapped_collective(all_reduce, torch.ones(10), "trunk", fabric.all_clusters)
        fabric.collective(all_reduce, torch.ones(3), "trunk", fabric.all_clusters).wait()
        ok, _ = overlapped.wait()
        done.set()
        return ok, "sent nothing" in str(fabric.failure)

    assert together(fabrics(2, timeout_s=0.3), run) == [(False, True), True]


def test_side_rail_transfer_spans_steps_and_fails_independently() -> None:

    barrier = threading.Barrier(2)

    def run(fabric: Fabric) -> Any:
        fabric.begin_step(0)
        vector = torch.ones(10) * (fabric.cluster + 1)
        transfer = fabric.collective(all_reduce, vector, "trunk", fabric.all_clusters, side_step=0)
        for step in (1, 2):
            fabric.begin_step(step)
            fabric.collective(all_reduce, torch.ones(3), "trunk", fabric.all_clusters).wait()
        ok, _ = transfer.wait()
        assert ok
        assert vector[0] == 3.0
        if fabric.cluster:
            assert fabric._gateway.side is not None
            fabric._gateway.side.drop()
        fabric.begin_step(3)
        transfer = fabric.collective(all_reduce, vector, "trunk", fabric.all_clusters, side_step=3)
        ok, _ = transfer.wait()
        barrier.wait()  # keep the vote from timing out
        return ok, fabric.vote(2, []).outcome

    assert together(fabrics(2, timeout_s=1.0), run) == [(False, 2), (False, 2)]
