"""Live catch-up under all-reduce leaves the newcomer bitwise equal to its peers."""

from __future__ import annotations

import math
from typing import Any

import pytest
import torch

from moe_fragment.fabric import FAILED, OK, Fabric, FleetError
from moe_fragment.sync.allreduce.catch_up import AllReduceCatchUp
from moe_fragment.sync.replicas import ReplicaGroup, ReplicaLayout
from moe_fragment.sync.sharded_state import MOMENTS, Shard, is_expert
from tests.fabric.pair import ends_of, fabrics, together

TRUNK = {"embed": 31, "layers.0.w": 57, "norm": 9}
SHARED = {"experts.w#0": 13, "experts.w#1": 6}
"""Experts replicated on the first and last of three clusters."""
MUON_MATRICES = ("layers.0.w", "experts.w#0")
"""Parameters whose update depends on the whole tensor, as under Muon."""
LATE = 2
BEFORE = 4


class FakeShards:
    """A fake `ShardedState` with a cluster-specific layout and an Adam-like optimizer."""

    def __init__(self, cluster: int) -> None:
        self.held = TRUNK | (SHARED if cluster != 1 else {}) | {f"experts.w#{2 + cluster}": 5}
        self.shards = []
        self.mirrors = []
        at = 0
        for name, size in sorted(self.held.items(), reverse=cluster % 2 == 0):
            self.shards.append(Shard(name, 0, size, 0, at))
            at += size
        self.flat = torch.arange(at, dtype=torch.float32) * (cluster + 1)
        self.state: dict[str, torch.Tensor] = {}

    def sizes(self, *, experts: bool) -> dict[str, int]:
        return {name: size for name, size in self.held.items() if is_expert(name) == experts}

    def masters(self) -> list[torch.Tensor]:
        return [self.flat]

    def is_orthogonalized(self, name: str) -> bool:
        return name in MUON_MATRICES

    def moment_kinds(self, flat: int) -> tuple[str, ...]:
        return MOMENTS

    def moments(self, flat: int) -> dict[str, torch.Tensor]:
        return self.state

    def set_moments(self, flat: int, moments: dict[str, torch.Tensor]) -> None:
        self.state = moments

    def publish_masters(self) -> None: ...

    def step(self, number: int) -> None:
        if not self.state:
            self.state = {kind: torch.zeros_like(self.flat) for kind in MOMENTS} | {"step": torch.tensor(0.0)}
        first, second = (self.state[kind] for kind in MOMENTS)
        self.state["step"] += 1
        gradient = torch.empty_like(self.flat)
        for shard in self.shards:
            values = torch.arange(shard.size) + number + len(shard.name)
            gradient[shard.position : shard.position + shard.size] = values.float().sin()
        first.mul_(0.9).add_(gradient)
        second.mul_(0.95).add_(gradient**2)
        self.flat -= first / (second.sqrt() + 1) / (1 - 0.9 ** float(self.state["step"]))
        for shard in self.shards:
            if shard.name in MUON_MATRICES:
                part = slice(shard.position, shard.position + shard.size)
                self.flat[part] -= math.fsum(first[part].tolist())

    def of(self, name: str) -> list[list[float]]:
        (shard,) = (shard for shard in self.shards if shard.name == name)
        end = shard.position + shard.size
        buffers = [self.flat, *(self.state[kind] for kind in MOMENTS)]
        return [buffer[shard.position : end].tolist() for buffer in buffers]


def make_catch_up(fabric: Fabric, held: Any) -> AllReduceCatchUp:
    shared = ReplicaGroup((0, LATE), SHARED if fabric.cluster != 1 else {}, experts=True)
    layout = ReplicaLayout(fabric, held, [ReplicaGroup((0, 1, LATE), TRUNK), shared])
    return AllReduceCatchUp(layout)


def train(
    fabric: Fabric, steps: int, *, breaks: int | None = None, corrupt: bool = False
) -> tuple[FakeShards, int]:
    """Return the cluster's final state and the step at which catch-up completed."""
    held = FakeShards(fabric.cluster)
    if fabric.cluster != LATE:
        held.flat[:] = 1.0
        for number in range(BEFORE):
            held.step(number)
    catch_up = make_catch_up(fabric, held)
    catch_up.start([LATE], BEFORE, float(BEFORE))
    assert fabric.contributing == (0, 1)
    step = BEFORE
    caught_up_at = -1
    while step < steps:
        fabric.begin_step(step)
        catch_up.begin_step(step)
        if breaks == step and fabric.cluster == LATE:
            ends_of(fabric, side=True).drop()
            breaks = None
        has_arrived = catch_up.finish_transfer()
        verdict = fabric.commit_scope(step).vote(OK if has_arrived else FAILED, catch_up.progress())
        if verdict.outcome != FAILED:
            catch_up.record_progress(verdict.ballots)
        if corrupt and fabric.cluster == LATE:
            held.flat[0] += 1
        if verdict.outcome == FAILED:
            continue
        held.step(step)
        step += 1
        if caught_up_at < 0 and fabric.contributing == fabric.all_clusters:
            caught_up_at = step
        if corrupt and 0 <= caught_up_at < step:
            return held, caught_up_at  # the late one has left
    catch_up.finish(step, retries=1)
    assert fabric.contributing == fabric.all_clusters
    return held, caught_up_at


@pytest.mark.parametrize(
    ("steps", "breaks"), [(20, None), (20, 5), (6, None)], ids=["", "breaks", "ends early"]
)
def test_newcomer_ends_bitwise_equal(steps: int, breaks: int | None) -> None:
    ends = together(fabrics(3), lambda fabric: train(fabric, steps, breaks=breaks))
    (first, _), (second, _), (late, _) = ends
    for name in TRUNK:
        assert first.of(name) == second.of(name) == late.of(name)
    for name in SHARED:
        assert first.of(name) == late.of(name)
    assert len({caught_up_at for _, caught_up_at in ends}) == 1
    assert (ends[0][1] > BEFORE + 2) == (steps == 20), "a part in each step"


def test_corrupt_trunk_is_detected() -> None:
    with pytest.raises(
        FleetError,
        match="the trunk that this cluster received while rejoining differs from that of cluster ada",
    ):
        together(fabrics(3), lambda fabric: train(fabric, 20, corrupt=True))
