"""Gradient all-reduce gives bitwise identical sums on all clusters, with and without compression."""

from __future__ import annotations

import math
from typing import Any
from unittest import mock

import pytest
import torch

from moe_fragment.codecs import parse_codec
from moe_fragment.codecs.staging import allocate_bytes
from moe_fragment.fabric import Fabric
from moe_fragment.fabric.link import Link
from moe_fragment.sync import CanonicalVector, FlatRun, GradientSync, RailVector
from tests.fabric.pair import fabrics, together

TOTAL = 41


def vector_of(fabric: Fabric, dtype: torch.dtype = torch.float32) -> RailVector:
    """Return a vector of 41 elements that each cluster shards differently."""
    cut = 7 + 5 * fabric.cluster
    runs = [FlatRun(cut, TOTAL - cut, 0, 0), FlatRun(0, cut, 1, 0)]
    return RailVector(fabric, CanonicalVector({"w": TOTAL}), runs, dtype=dtype)


def shard(fabric: Fabric, vector: torch.Tensor) -> list[torch.Tensor]:
    """Split a vector into the flat buffers that `vector_of` describes."""
    cut = 7 + 5 * fabric.cluster
    return [vector[cut:].clone(), vector[:cut].clone()]


def unshard(flats: list[torch.Tensor]) -> torch.Tensor:
    """Reassemble the buffers that `shard` returned."""
    return torch.cat([flats[1], flats[0]])


@pytest.mark.parametrize("butterfly", [False, True])
@pytest.mark.parametrize("clusters", [1, 2, 3, 5])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_sums_layouts_that_differ(clusters: int, dtype: torch.dtype, butterfly: bool) -> None:
    """The result is a sum, not a mean (pytorch#162338), and is bitwise equal in every layout."""
    vectors = [torch.randn(TOTAL, dtype=dtype) for _ in range(clusters)]
    expected = torch.stack([vector.double() for vector in vectors]).sum(0)

    def reduce(fabric: Fabric) -> Any:
        sync = GradientSync(vector_of(fabric, dtype), butterfly=butterfly)
        flats = shard(fabric, vectors[fabric.cluster])
        fabric.begin_step(0)
        squared = sync.reduce(flats)
        return unshard(flats), squared

    results = together(fabrics(clusters), reduce)
    first, squared = results[0]
    for other, other_squared in results:
        assert torch.equal(first, other)
        assert squared == other_squared
    torch.testing.assert_close(first.double(), expected, rtol=1e-6, atol=1e-6)
    assert squared == pytest.approx(float(first.double().square().sum()))


@pytest.mark.parametrize("feedback", [None, 1.0])
@pytest.mark.parametrize("codec", ["bf16", "int8", "int4", [{"topk": {"k": 4, "block": 16}}, "int8"]])
def test_encoded_sums(codec: Any, feedback: float | None) -> None:
    """Clusters sum the decoded gradients, and error feedback carries the compression error to later steps."""
    vectors = [torch.randn(TOTAL) for _ in range(3)]
    plain = parse_codec(codec)
    expected = torch.stack([plain.decode(plain.encode(vector), TOTAL) for vector in vectors]).sum(0)
    if codec == "bf16" and feedback is None:
        expected = expected.bfloat16().float()  # the all-reduce also sends the sum in bf16

    def reduce(fabric: Fabric) -> Any:
        sync = GradientSync(vector_of(fabric), codec=parse_codec(codec), error_feedback=feedback)
        sums = []
        for step in range(40):
            flats = shard(fabric, vectors[fabric.cluster])
            fabric.begin_step(step)
            sync.reduce(flats, seed=step)
            sync.finish_step(step != 1)  # a discarded step must leave no trace
            sums.append(unshard(flats))
        return sums

    results = together(fabrics(3), reduce)
    for sums in results:
        assert all(torch.equal(one, other) for one, other in zip(sums, results[0], strict=True))
    sums = results[0]
    torch.testing.assert_close(sums[0], expected, rtol=1e-6, atol=1e-6)
    if feedback is None:
        assert torch.equal(sums[2], sums[1])
        return
    assert torch.equal(sums[1], sums[2])
    counted = [total for step, total in enumerate(sums) if step != 1]
    mean = torch.stack(counted).mean(0)
    exact = torch.stack(vectors).sum(0)
    assert (mean - exact).norm() < 0.1 * exact.norm()


@pytest.mark.parametrize("clusters", [2, 3, 4])
def test_bf16_costs_no_more_than_a_ring(clusters: int) -> None:
    """2 (C - 1) / C of the vector leaves a cluster, not C - 1; each contribution and each sum is rounded once."""
    vectors = [torch.randn(TOTAL) for _ in range(clusters)]
    rounded = torch.stack([vector.bfloat16().float() for vector in vectors]).sum(0)

    def reduce(fabric: Fabric) -> Any:
        sync = GradientSync(vector_of(fabric), codec=parse_codec("bf16"))
        flats = shard(fabric, vectors[fabric.cluster])
        fabric.begin_step(0)
        fabric.meter.drain()
        squared = sync.reduce(flats)
        sent = sum(traffic.sent for traffic in fabric.meter.drain().values())
        flats_nan = shard(fabric, vectors[0] * (torch.nan if fabric.cluster == 1 else 1.0))
        return unshard(flats), squared, sent, sync.codec_loss, sync.reduce(flats_nan)

    results = together(fabrics(clusters), reduce)
    first = results[0][0]
    assert all(torch.equal(first, other) and math.isnan(poisoned) for other, *_, poisoned in results)
    torch.testing.assert_close(first, rounded, rtol=2**-8, atol=1e-6)
    assert sum(sent for *_, sent, _, _ in results) == 2 * (clusters - 1) * 2 * TOTAL
    assert all(0 < loss[0] < 1e-5 * loss[1] and loss[2:] == (0, 0) for *_, loss, _ in results)


@pytest.mark.parametrize(("codec", "requantize"), [("fp32", False), ("int8", False), ("int8", True)])
def test_later_steps_allocate_no_buffers_for_messages(codec: str, requantize: bool) -> None:
    def count_allocations(steps: int) -> int:
        def reduce(fabric: Fabric) -> None:
            sync = GradientSync(vector_of(fabric), codec=parse_codec(codec), requantize=requantize)
            for step in range(steps):
                fabric.begin_step(step)
                sync.reduce(shard(fabric, torch.randn(TOTAL)))

        allocate = mock.Mock(side_effect=allocate_bytes)
        with (
            mock.patch("moe_fragment.sync.sharded.device.allocate_bytes", allocate),
            mock.patch("moe_fragment.fabric.link.allocate_bytes", allocate),
        ):
            together(fabrics(3), reduce)
        return len(allocate.call_args_list)

    assert count_allocations(steps=4) == count_allocations(steps=1) > 0


@pytest.mark.parametrize(("codec", "requantize"), [("fp32", False), ("int8", False), ("int8", True)])
def test_links_that_allocate_their_own_buffers_give_the_same_sum(codec: str, requantize: bool) -> None:
    """Links over NCCL do so."""
    vectors = [torch.randn(TOTAL) for _ in range(3)]

    def reduce(fabric: Fabric) -> torch.Tensor:
        sync = GradientSync(vector_of(fabric), codec=parse_codec(codec), requantize=requantize)
        flats = shard(fabric, vectors[fabric.cluster])
        fabric.begin_step(0)
        sync.reduce(flats)
        return unshard(flats)

    expected = together(fabrics(3), reduce)
    read = Link.read
    with mock.patch.object(Link, "read", lambda link, validate, *_: read(link, validate)):
        torch.testing.assert_close(together(fabrics(3), reduce), expected, rtol=0, atol=0)


def test_error_feedback_residual_norms() -> None:
    """Top-1 sends the 4 of (3, 4, 0, ...), and half of the remainder is carried to the next step."""

    def reduce(fabric: Fabric) -> Any:
        codec = parse_codec([{"topk": {"k": 1, "block": 64}}])
        sync = GradientSync(vector_of(fabric), codec=codec, error_feedback=0.5)
        observed = []
        for step in range(2):
            gradient = torch.zeros(TOTAL)
            gradient[3], gradient[20] = 3.0, 4.0
            fabric.begin_step(step)
            sync.reduce(shard(fabric, gradient), seed=step)
            sync.finish_step(True)
            observed.append(sync.codec_loss)
        return observed

    # The second time 3 + 1.5 is more than 4.
    expected = [(9, 25, 9 / 4, 25), (16, 4.5**2 + 16, 4, 25)]
    assert together(fabrics(2), reduce) == [expected] * 2


def test_contributors_divide_sparse_sums() -> None:
    """Disjoint supports: over contributors, an element that one of two clusters sent counts as if both had."""
    spikes = torch.zeros(2, TOTAL)
    spikes[0, 3], spikes[1, 20] = 4.0, 6.0

    def reduce(fabric: Fabric) -> Any:
        observed = []
        for divide_by in ("clusters", "contributors"):
            codec = parse_codec([{"topk": {"k": 1, "block": 64}}])
            sync = GradientSync(vector_of(fabric), codec=codec, divide_by=divide_by)
            flats = shard(fabric, spikes[fabric.cluster])
            fabric.begin_step(0)
            sync.reduce(flats)
            observed.append(unshard(flats)[[3, 20]].tolist())
        return observed

    assert together(fabrics(2), reduce) == [[[4.0, 6.0], [8.0, 12.0]]] * 2


def test_nan_gradient_gives_nan_norm_on_all_clusters() -> None:
    """The commit vote can then discard the step, and the error-feedback residual is unchanged."""

    def reduce(fabric: Fabric) -> Any:
        sync = GradientSync(vector_of(fabric), codec=parse_codec("int8"), error_feedback=1.0)
        for step, value in enumerate((1.0, torch.nan)):
            flats = shard(fabric, torch.linspace(0, 1, TOTAL) * (value if fabric.cluster else 1.0))
            before = [values.clone() for *_, values in sync.state()]
            fabric.begin_step(step)
            squared = sync.reduce(flats)
            sync.finish_step(math.isfinite(squared))
        after = [values for *_, values in sync.state()]
        return squared, all(torch.equal(one, other) for one, other in zip(before, after, strict=True))

    for squared, same in together(fabrics(2), reduce):
        assert math.isnan(squared)
        assert same
