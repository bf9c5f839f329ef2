"""Live catch-up under DiLoCo leaves the newcomer bitwise equal to its peers."""

from __future__ import annotations

import time
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from moe_fragment.fabric import Fabric, FleetError
from moe_fragment.sync import OuterSGD, Rounds
from moe_fragment.sync.local_steps import catch_up as catch_up_diloco
from moe_fragment.sync.local_steps.catch_up import DiLoCoCatchUp
from moe_fragment.sync.outer_optimizer import OuterOptimizer, OuterState
from moe_fragment.sync.replicas import ReplicaGroup, ReplicaLayout
from tests.fabric.pair import fabrics, together
from tests.sync.copies import SIZES, Copy, synced

LATE = 2
BEFORE = 8
NESTEROV = OuterSGD(0.7, 0.9)
SHARED = {"experts.w#0": 13, "experts.w#1": 6}
"""Experts replicated on the first and last of three clusters."""
LONE = {"experts.w#2": 4, "experts.w#3": 4}
"""Experts for which the newcomer has no donor."""


def wait_for_chunks(newcomer: DiLoCoCatchUp, count: int) -> None:
    """Wait until the newcomer has received `count` more chunks, or its transfer pauses."""
    for _ in range(count):
        position = newcomer._next
        while newcomer._next == position and not (newcomer._idle or newcomer._ended):
            time.sleep(0.001)


def train(
    fabric: Fabric,
    shared: dict[int, Any],
    *,
    steps: int,
    follows: bool,
    overlap: int = 0,
    codec: Any = None,
    outer: OuterOptimizer = NESTEROV,
    corrupt: bool = False,
    survivors: tuple[int, ...] = (0, 1, LATE),
) -> tuple[torch.Tensor, int]:
    """Return the cluster's final global weights and the step at which catch-up completed."""
    late = fabric.cluster == LATE
    copies = [Copy(SIZES, 1.0 + late), Copy(SHARED if fabric.cluster != 1 else {}, 2.0 + late)]
    rounds = Rounds(every=4, outer=outer, overlap=overlap, mix=0.25 * overlap, check_every=1)
    trunk = synced(fabric, copies[0], rounds, fragments=2, codec=codec, error_feedback=0.9 if codec else None)
    experts = synced(fabric, copies[1], rounds, fragments=2, among=(0, LATE))
    lone = synced(fabric, Copy(LONE if late else {}), rounds, fragments=2, among=(LATE,))
    syncs = [trunk, lone, experts]
    shards: Any = SimpleNamespace(publish_masters=lambda: None)
    shards.masters = lambda: [copies[0].flat]
    layout = ReplicaLayout(fabric, shards, [ReplicaGroup(group.among, {}) for group in syncs])
    catch_up = DiLoCoCatchUp(layout, syncs)
    if late:
        shared[LATE] = catch_up
    fabric.catching_up = (LATE,)
    generator = torch.Generator().manual_seed(fabric.cluster)
    caught_up_at = -1
    for step in range(1, steps + 1):
        if step == BEFORE + 1:
            if fabric.cluster == 0:
                shared[0] = catch_up.metadata()
            fabric.gather("came", None)
            if late:
                copies[0].flat[:] = 5.0
                copies[1].flat[:] = 6.0
                for group in syncs:
                    for fragment in group.fragments:
                        fragment.global_weights[:] = 7.0
                        fragment.optimizer_state = OuterState()
            catch_up.start([LATE], BEFORE, shared[0])
        reads = fabric.cluster in fabric.contributing
        if late and follows and not reads and step > BEFORE:
            catch_up.wait_for_donor(step)
        elif reads:
            time.sleep(0.01)
            if step > BEFORE and steps > 20:  # a busy machine must not delay the transfer past the run's end
                wait_for_chunks(shared[LATE], 3)
            for copy in copies:
                copy.flat += 0.1 * torch.randn(copy.flat.numel(), generator=generator)
        last = step == steps
        reports = [report for group in syncs for report in group.after_step(step, 10 * reads, last=last)]
        if corrupt and late and step > BEFORE:
            trunk.fragments[0].global_weights[0] += 1
        if step > BEFORE:
            try:
                catch_up.after_step(step, synced=bool(reports))
            except FleetError:
                fabric.leave()  # as an exiting process would
                raise
        if caught_up_at < 0 and step > BEFORE and fabric.contributing == fabric.all_clusters:
            caught_up_at = step
    catch_up.finish(steps, retries=1)
    assert fabric.contributing == survivors
    return torch.cat(
        [fragment.global_weights for group in (trunk, experts) for fragment in group.fragments]
    ), caught_up_at


@pytest.mark.parametrize("follows", [False, True], ids=["serves experts", "waits"])
@pytest.mark.parametrize(
    ("steps", "options"),
    [(40, {}), (39, {"overlap": 1, "codec": "int8"}), (10, {})],
    ids=["", "overlap and codec", "ends early"],
)
@pytest.mark.slow
def test_newcomer_ends_bitwise_equal(
    monkeypatch: pytest.MonkeyPatch, steps: int, options: dict[str, Any], follows: bool
) -> None:
    monkeypatch.setattr(catch_up_diloco, "_FIRST_ELEMENTS", 3)
    monkeypatch.setattr(catch_up_diloco, "_MAX_ELEMENTS", 3)
    monkeypatch.setattr(catch_up_diloco, "_INITIAL_WAIT_S", 0.0)
    shared: dict[int, Any] = {}
    ends = together(fabrics(3), lambda fabric: train(fabric, shared, steps=steps, follows=follows, **options))
    (first, caught_up_at), (second, _), (late, _) = ends
    trunk = sum(SIZES.values())
    assert torch.equal(first, late)
    assert torch.equal(first[:trunk], second)
    assert {end for _, end in ends} == {caught_up_at}
    assert (BEFORE < caught_up_at < steps) == (steps > 20)


def test_a_small_trunk_is_waited_for() -> None:
    """The newcomer then reads data from its first step."""
    shared: dict[int, Any] = {}
    ends = together(fabrics(3), lambda fabric: train(fabric, shared, steps=20, follows=True))
    assert {caught_up_at for _, caught_up_at in ends} == {BEFORE + 1}
    assert torch.equal(ends[0][0], ends[LATE][0])


def test_corrupt_trunk_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(catch_up_diloco, "_INITIAL_WAIT_S", 0.0)
    shared: dict[int, Any] = {}
    with pytest.raises(
        FleetError, match="the trunk weights that this cluster received while rejoining do not match"
    ):
        together(fabrics(3), lambda fabric: train(fabric, shared, steps=40, follows=True, corrupt=True))
