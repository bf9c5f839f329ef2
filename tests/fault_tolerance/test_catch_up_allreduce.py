"""A cluster takes part before it has the trunk: it ends with exactly what the others have."""

from __future__ import annotations

import math
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from moe_fragment.fabric import FAILED, OK, Fabric, FleetError
from moe_fragment.fault_tolerance.catch_up_allreduce import Arrivals
from moe_fragment.sync.factory import Domain, FleetSync
from moe_fragment.sync.sharded_state import MOMENTS, Shard, is_expert
from tests.fabric.pair import ends_of, fabrics, together

TRUNK = {"embed": 31, "layers.0.w": 57, "norm": 9}
SHARED = {"experts.w#0": 13, "experts.w#1": 6}
"""On the first and the last of three clusters."""
TURNED = ("layers.0.w", "experts.w#0")
"""Each moves by all of its moments."""
LATE, BEFORE = 2, 4


class Held:
    """A cluster's part of the model, laid out in its own way, trained by gradients that all have summed."""

    def __init__(self, cluster: int) -> None:
        self.held = TRUNK | (SHARED if cluster != 1 else {}) | {f"experts.w#{2 + cluster}": 5}
        self.shards, self.mirrors, at = [], [], 0
        for name, size in sorted(self.held.items(), reverse=cluster % 2 == 0):
            self.shards.append(Shard(name, 0, size, 0, at))
            at += size
        self.flat = torch.arange(at, dtype=torch.float32) * (cluster + 1)
        self.state: dict[str, torch.Tensor] = {}

    def sizes(self, *, experts: bool) -> dict[str, int]:
        return {name: size for name, size in self.held.items() if is_expert(name) == experts}

    def masters(self) -> list[torch.Tensor]:
        return [self.flat]

    def is_turned(self, name: str) -> bool:
        return name in TURNED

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
            if shard.name in TURNED:
                part = slice(shard.position, shard.position + shard.size)
                self.flat[part] -= math.fsum(first[part].tolist())

    def of(self, name: str) -> list[list[float]]:
        (shard,) = (shard for shard in self.shards if shard.name == name)
        end = shard.position + shard.size
        buffers = [self.flat, *(self.state[kind] for kind in MOMENTS)]
        return [buffer[shard.position : end].tolist() for buffer in buffers]


def arrivals_of(fabric: Fabric, held: Any) -> Arrivals:
    holds = fabric.cluster != 1
    shared = Domain((0, LATE), SHARED if holds else {}, experts=True)
    sync = SimpleNamespace(_fabric=fabric, _shards=held, _runs=FleetSync._runs)
    sync.domains = [Domain((0, 1, LATE), TRUNK, experts=False), shared]
    sync.window = lambda *window: FleetSync.window(sync, *window)
    return Arrivals(fabric, held, sync)


def train(fabric: Fabric, steps: int, *, breaks: int | None = None, spoils: bool = False) -> tuple[Held, int]:
    """What a cluster has in the end, and after which step all had read data again."""
    held = Held(fabric.cluster)
    if fabric.cluster != LATE:
        held.flat[:] = 1.0
        for number in range(BEFORE):
            held.step(number)
    arrivals = arrivals_of(fabric, held)
    arrivals.expect([LATE], SimpleNamespace(steps=float(BEFORE)))
    assert fabric.reading == (0, 1)
    step, whole = BEFORE, -1
    while step < steps:
        fabric.begin_step(step)
        arrivals.begin(step)
        if breaks == step and fabric.cluster == LATE:
            ends_of(fabric, side=True).drop()
            breaks = None
        verdict = fabric.verdict(OK if arrivals.end() else FAILED, [0.0, *arrivals.numbers()])
        if spoils and fabric.cluster == LATE:
            held.flat[0] += 1
        arrivals.hear(verdict)
        if verdict.outcome == FAILED:
            continue
        held.step(step)
        step += 1
        if whole < 0 and fabric.reading == fabric.everybody:
            whole = step
        if spoils and 0 <= whole < step:
            return held, whole  # the late one has left
    arrivals.finish(step, retries=1)
    assert fabric.reading == fabric.everybody
    return held, whole


@pytest.mark.parametrize(
    ("steps", "breaks"), [(20, None), (20, 5), (6, None)], ids=["", "breaks", "ends early"]
)
def test_it_ends_equal(steps: int, breaks: int | None) -> None:
    ends = together(fabrics(3), lambda fabric: train(fabric, steps, breaks=breaks))
    (first, _), (second, _), (late, _) = ends
    for name in TRUNK:
        assert first.of(name) == second.of(name) == late.of(name)
    for name in SHARED:
        assert first.of(name) == late.of(name)
    assert len({whole for _, whole in ends}) == 1
    assert (ends[0][1] > BEFORE + 2) == (steps == 20), "a part in each step"


def test_another_trunk_is_noticed() -> None:
    with pytest.raises(FleetError, match="the trunk that came is not that of cluster ada"):
        together(fabrics(3), lambda fabric: train(fabric, 20, spoils=True))
