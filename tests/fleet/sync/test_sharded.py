"""Clusters of three and two ranks, sharded differently, sync to the same bits as arithmetic on whole vectors."""

from __future__ import annotations

import math
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from moe_fragment.codecs import parse_codec
from moe_fragment.sync import (
    CanonicalVector,
    FlatRun,
    GradientSync,
    OuterSGD,
    ParameterSync,
    RailVector,
    Rounds,
)
from moe_fragment.sync.canonical import interval
from moe_fragment.sync.local_steps import catch_up as catch_up_diloco
from moe_fragment.sync.local_steps import outer_average
from moe_fragment.sync.replicas import ReplicaGroup, ReplicaLayout
from moe_fragment.sync.sharded import (
    compressed_mean,
    exact_sum,
    payloads,
    redistribution,
    vector,
)
from tests.codecs.test_chunks import gaussian
from tests.fleet.harness import Fleets, Rank
from tests.patience import scale_timeout

pytestmark = pytest.mark.slow

CLUSTERS = (3, 2)
RAILS = 2
SEGMENT = 2048
WHOLE = CanonicalVector({"a": 9001, "b": 2, "c": 11000})
SIZE = WHOLE.size
SPLICED = [
    None,
    "bf16",
    "fp4",
    "fp8",
    "int8",
    {"int4": {"block": 3}},
    {"int8": {"block": None}},
    {"sign": {"block": 64}},
    [{"topk": {"k": 6, "block": 32}}, {"sigma": {"block": 16}}],
    [{"topk": {"k": 6, "block": 512}}],
]
SEGMENTED = ["pursuit", [{"threshold": {"rms": 1.5, "block": 64}}, "int8"], {"sign": {"block": None}}]


@contextmanager
def small_chunks() -> Iterator[None]:
    with (
        mock.patch.object(vector, "CHUNK_ELEMENTS", 2500),
        mock.patch.object(payloads, "SEGMENT_ELEMENTS", SEGMENT),
        mock.patch.object(redistribution, "ROUND_ELEMENTS", 999),
        mock.patch.object(exact_sum, "all_reduce_windows", return_value=3),
    ):
        yield


class Shard:
    """A rank's weights. One cluster splits each parameter like ZeRO-3, and the other the whole vector like ZeRO-1.

    One rank of the latter also duplicates the first 50 elements, like a tied embedding.
    """

    def __init__(self, rank: Rank, *, zero3: int = 0) -> None:
        place = rank.place
        cuts = zip(WHOLE.starts.values(), WHOLE.sizes.values(), strict=True)
        runs = []
        for flat, (start, size) in enumerate(cuts if place.cluster == zero3 else [(0, SIZE)]):
            low, high = interval(size, place.size - 1 - place.rank, place.size)
            runs.append(FlatRun(start + low, high - low, flat, 0))
        mirrors = [FlatRun(0, 50, 1, 0)] if place.cluster != zero3 and not place.rank else []
        self.runs = runs + mirrors
        self.vector = RailVector(rank.fabric, WHOLE, [run for run in runs if run.size], mirrors=mirrors)
        self.flats = self.of(torch.ones(SIZE))

    def of(self, whole: torch.Tensor) -> list[torch.Tensor]:
        return [whole[run.start : run.start + run.size].clone() for run in self.runs]

    def train(self, step: int) -> None:
        for flat, part in zip(self.flats, self.of(change(step, self.vector.fabric.cluster)), strict=True):
            flat += part

    def sync(self, spec: Any, overlap: int = 0, outer: OuterSGD | None = None) -> ParameterSync:
        return ParameterSync(
            [self.vector],
            Rounds(every=2, outer=outer or OuterSGD(0.7, 0.9), overlap=overlap, mix=0.25, check_every=1),
            masters=lambda: self.flats,
            publish=lambda: None,
            codec=parse_codec(spec),
            error_feedback=0.9,
            gradients=lambda: self.of(gaussian(SIZE, 99)),
        )

    def steps(self, sync: ParameterSync, *steps: int) -> list[str]:
        outcomes: list[str] = []
        for step in steps:
            self.train(step)
            outcomes += [report.outcome for report in sync.after_step(step, 1 + self.vector.fabric.cluster)]
        return outcomes


def change(step: int, cluster: int) -> torch.Tensor:
    return gaussian(SIZE, 2 * step + cluster)


def whole_state(rank: Rank, sync: ParameterSync | GradientSync) -> dict[str, torch.Tensor]:
    """Assemble the checkpoint pieces of all ranks, which must not overlap."""
    state: dict[str, torch.Tensor] = {}
    for pieces in rank.fabric.cluster_gather([*sync.state()]):
        for kind, name, offset, values in pieces:
            part = state.setdefault(kind, torch.full((SIZE,), torch.inf))[WHOLE.starts[name] + offset :]
            assert part[: len(values)].isinf().all()
            part[: len(values)] = values
    return state


def transmitted(spec: Any, update: torch.Tensor, gradient: torch.Tensor | None = None) -> torch.Tensor:
    """Encode and decode each rail's slice as a whole, or each of its segments."""
    codec = parse_codec(spec)
    decoded = []
    for rail in range(RAILS):
        for at in torch.arange(*interval(SIZE, rail, RAILS)).split(SEGMENT if spec in SEGMENTED else SIZE):
            payload = codec.encode(update[at], gradient=None if gradient is None else gradient[at])
            decoded.append(codec.decode(payload, len(at)))
    return torch.cat(decoded)


def assert_equal(actual: Any, expected: Any) -> None:
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)


@small_chunks()
def outer_steps(rank: Rank, spec: Any, overlap: int) -> None:
    shard = Shard(rank)
    this = rank.place.cluster
    sync = shard.sync(spec, overlap)
    assert shard.steps(sync, 1, 2, 3) == ["merged"]
    saved = whole_state(rank, sync)
    metadata = sync.metadata()

    outer = torch.ones(SIZE)
    velocity = torch.zeros(SIZE)
    shares = torch.tensor([1 / 3, 2 / 3])
    local = [outer] * 2
    residuals = [velocity] * 2
    for step in range(1, 5):
        before = local[this]
        local = [weights + change(step, cluster) for cluster, weights in enumerate(local)]
        if (step + overlap) % 2 == 0:
            updates = [0.9 * residuals[cluster] + (outer - local[cluster]) for cluster in (0, 1)]
            sent = [transmitted(spec, update, gaussian(SIZE, 99)) for update in updates]
            residuals = [updates[cluster] - sent[cluster] for cluster in (0, 1)]
            last = sent[1] if spec is None or isinstance(spec, list) else sent[1].double()
            mean = (shares[0] * sent[0] + shares[1] * last).float()
        if step % 2 == 0:
            velocity = 0.9 * velocity + mean
            outer = outer - 0.7 * (mean + 0.9 * velocity)
            local = [torch.lerp(outer, weights, 0.25) for weights in local]
    expected = {"outer_weight": outer, "outer_velocity": velocity}
    expected |= {"error_feedback": residuals[this]} if spec else {}

    resharded = Shard(rank, zero3=1)
    resumed = resharded.sync(spec, overlap)
    resharded.flats = resharded.of(before)
    resumed.restore(
        lambda kind, name, offset, size: saved[kind][WHOLE.starts[name] + offset :][:size], metadata
    )
    for weights, state in ((shard, sync), (resharded, resumed)):
        assert weights.steps(state, 4) == ["merged"]
        assert_equal(whole_state(rank, state), expected)
        assert_equal(weights.flats, weights.of(local[this]))


@pytest.mark.parametrize("overlap", [0, 1])
@pytest.mark.parametrize("spec", SPLICED + SEGMENTED, ids=str)
def test_outer_steps_equal_whole_vector_arithmetic(fleets: Fleets, spec: Any, overlap: int) -> None:
    """This also holds after resuming in another layout, with or without an outer step in flight."""
    fleets(*CLUSTERS).run(outer_steps, spec, overlap)


@small_chunks()
def gradient_sums(rank: Rank, spec: Any) -> None:
    shard = Shard(rank)
    fabric = rank.fabric
    residuals = [torch.zeros(SIZE)] * 2
    sync = GradientSync(shard.vector, codec=parse_codec(spec), error_feedback=0.9)
    own = slice(shard.vector.low, shard.vector.high)
    for step, way in enumerate(("reduce", "overflow", "send", "bucket")):
        fabric.begin_step(rank.next_step())
        gradient = change(step, fabric.cluster)
        if way == "overflow" and fabric.cluster:
            gradient[7000] = torch.inf
        flats = shard.of(gradient)
        if way == "send":
            sync.send(gradient[own])
        elif way == "bucket":
            sync.send_bucket(gradient)
        square = sync.receive(flats) if way in ("send", "bucket") else sync.reduce(flats)
        sync.finish_step(way != "overflow")
        if way == "overflow":
            assert math.isnan(square) == fabric.is_gateway
            continue
        updates = [0.9 * residuals[cluster] + change(step, cluster) for cluster in (0, 1)]
        sent = [transmitted(spec, update) for update in updates]
        residuals = [updates[cluster] - sent[cluster] for cluster in (0, 1)]
        assert_equal(flats, shard.of(sent[0] + sent[1]))
        assert square == pytest.approx(float((sent[0] + sent[1])[own].double().square().sum()))
    assert_equal(whole_state(rank, sync), {"error_feedback": residuals[fabric.cluster]})


@pytest.mark.parametrize("spec", ["fp4", "int8", SPLICED[-2], *SEGMENTED], ids=str)
def test_gradient_sums_equal_whole_vector_arithmetic(fleets: Fleets, spec: Any) -> None:
    fleets(*CLUSTERS).run(gradient_sums, spec)


def costs(rank: Rank) -> tuple[int, int, int]:
    """Return this rank's elements of state, elements decoded and bytes sent within the cluster, for one outer step."""
    shard = Shard(rank)
    sync = shard.sync("fp4", overlap=1)
    stage = type(parse_codec("fp4").values)
    with (
        mock.patch.object(dist, "isend", side_effect=dist.isend) as sends,
        mock.patch.object(stage, "decoder", autospec=True, side_effect=stage.decoder) as decodes,
    ):
        assert shard.steps(sync, 1, 2) == ["merged"]
    return (
        sum(len(values) for *_, values in sync.state()),
        sum(call.args[2] for call in decodes.call_args_list),
        sum(call.args[0].nbytes for call in sends.call_args_list),
    )


def test_ranks_share_state_and_work_and_exchange_only_payloads(fleets: Fleets) -> None:
    for ranks in fleets(*CLUSTERS).run(costs):
        state, decoded, sent_bytes = zip(*ranks, strict=True)
        assert state == pytest.approx([3 * SIZE / len(ranks)] * len(ranks), rel=0.01)
        assert decoded == pytest.approx([2 * SIZE / len(ranks)] * len(ranks), rel=0.01)
        assert sum(decoded) == 2 * SIZE
        assert sum(sent_bytes) < 1.05 * SIZE  # two payloads of half a byte per element


def encode_after_the_next_step(rank: Rank) -> None:
    shard = Shard(rank)
    trained = threading.Event()
    encode = compressed_mean.CompressedMean.encode
    sync = shard.sync("bf16", overlap=1, outer=OuterSGD(1.0, 0.0))

    def delayed(*arguments: Any) -> torch.Tensor:
        assert trained.wait(scale_timeout(20)), "training waits for the encoder"
        return encode(*arguments)

    with mock.patch.object(compressed_mean.CompressedMean, "encode", delayed):
        shard.steps(sync, 1)
        shard.train(2)
        trained.set()
        sync.after_step(2, 1)
    expected = 1 + (change(1, 0) + 2 * change(1, 1)) / 3
    torch.testing.assert_close(whole_state(rank, sync)["outer_weight"], expected, rtol=0, atol=0.03)


def test_training_continues_during_encoding(fleets: Fleets) -> None:
    fleets(*CLUSTERS).run(encode_after_the_next_step)


@small_chunks()
def fail_on_one_rail(rank: Rank, spec: Any, fault: str, overlap: int) -> None:
    shard = Shard(rank)
    sync = shard.sync(spec, overlap)
    module, name = (compressed_mean, "all_gather") if spec else (outer_average, "all_reduce")
    transfer = getattr(module, name)

    def faulty(rail: Any, *arguments: Any, **options: Any) -> Any:
        if (rank.place.cluster, rank.place.rank) != (0, 1):
            return transfer(rail, *arguments, **options)
        if fault == "link":
            rail.drop()
        own, other = transfer(rail, *arguments, **options)
        return [own, other[:9] if fault == "size" else torch.cat([other[:-1], other.new_tensor([255])])]

    assert shard.steps(sync, 1, 2) == ["merged"]
    before = whole_state(rank, sync)
    with mock.patch.object(module, name, faulty):
        assert shard.steps(sync, 3, 4) == ["failed"]
    assert_equal(whole_state(rank, sync), before)
    assert {*shard.steps(sync, 5, 6)} == {"merged"}


@pytest.mark.parametrize("overlap", [0, 1])
@pytest.mark.parametrize(
    ("spec", "fault"),
    [(None, "link"), ("int8", "link"), ("int8", "code"), ("int8", "size"), (SEGMENTED[1], "size")],
    ids=str,
)
def test_failure_on_one_rail_changes_no_rank(fleets: Fleets, spec: Any, fault: str, overlap: int) -> None:
    fleets(*CLUSTERS).run(fail_on_one_rail, spec, fault, overlap)


class NormalizedSGD(OuterSGD):
    def step(self, weights, velocity, gradient):
        return super().step(weights, velocity, gradient / gradient.norm())


@small_chunks()
def global_weights(rank: Rank, spec: Any, outer: OuterSGD | None) -> int:
    shard = Shard(rank)
    sync = shard.sync(spec, outer=outer)
    assert shard.steps(sync, 1, 2, 3, 4) == ["merged"] * 2
    return sync.digest()


@pytest.mark.parametrize(
    ("spec", "outer"), [({"int4": {"rounding": "stochastic"}}, None), ("int8", NormalizedSGD())], ids=str
)
def test_clusters_agree_with_stochastic_rounding_or_a_custom_optimizer(
    fleets: Fleets, spec: Any, outer: Any
) -> None:
    assert (
        len({digest for ranks in fleets(*CLUSTERS).run(global_weights, spec, outer) for digest in ranks}) == 1
    )


def rejoin(rank: Rank, newcomer: int) -> dict[str, torch.Tensor]:
    shard = Shard(rank)
    fabric = rank.fabric
    sync = shard.sync("int8", overlap=1)
    shard.steps(sync, 1, 2)
    shards: Any = SimpleNamespace(publish_masters=lambda: None, masters=lambda: shard.flats)
    layout = ReplicaLayout(fabric, shards, [ReplicaGroup(sync.among, {})])
    catch_up = catch_up_diloco.DiLoCoCatchUp(layout, [sync])
    if fabric.cluster == newcomer:
        sync.fragments[0].global_weights.fill_(7.0)
    patch = partial(mock.patch.object, catch_up_diloco)
    with patch("_FIRST_ELEMENTS", 700), patch("_MAX_ELEMENTS", 700), patch("_INITIAL_WAIT_S", 0.05):
        catch_up.start([newcomer], 2, catch_up.metadata())
        assert shard.steps(sync, 3, 4) == ["merged"]
        catch_up.after_step(4, synced=True)
        catch_up.finish(4, retries=0)
    assert not fabric.catching_up
    return {kind: values for kind, values in whole_state(rank, sync).items() if kind.startswith("outer")}


@pytest.mark.parametrize("newcomer", [0, 1])
def test_rejoining_cluster_receives_the_state_of_all_ranks(fleets: Fleets, newcomer: int) -> None:
    first, second = (ranks[0] for ranks in fleets(*CLUSTERS).run(rejoin, newcomer))
    assert first["outer_velocity"].any()
    assert_equal(first, second)


def fail_in_the_background(rank: Rank) -> None:
    fabric = rank.fabric
    later = mock.Mock()
    with mock.patch.object(fabric._side_rail, "_background_error", None):  # other tests share the fabric
        for job in (mock.Mock(side_effect=MemoryError("out of memory")), later):
            with pytest.raises(MemoryError, match="out of memory"):
                fabric.in_background(job, 1).wait()
    later.assert_not_called()


def test_no_background_sync_starts_after_one_has_raised(fleets: Fleets) -> None:
    fleets(*CLUSTERS).run(fail_in_the_background)
