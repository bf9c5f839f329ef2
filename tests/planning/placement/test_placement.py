"""Tests placement proposals on synthetic run logs with a known optimum."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from moe_fragment.observe import RunLog, RunWriter
from moe_fragment.observe.layout import SAMPLED
from moe_fragment.placement import Placement, PlacementError
from moe_fragment.planning.placement import CopyCost, Proposal, propose

NAMES = ("ada", "bob", "cyd")
Chooses = Callable[[int, np.random.Generator], Sequence[int]]
"""Samples the experts that one token of a cluster selects."""


def write(
    home: Path,
    chooses: Chooses,
    *,
    clusters: int = 2,
    experts: int = 8,
    steps: int = 20,
    layers: int = 1,
    tokens: Sequence[int] = (SAMPLED, SAMPLED, SAMPLED),
    recorded: bool = True,
) -> RunLog:
    """Write a synthetic run log with expert loads and, if `recorded`, per-token routing samples."""
    random = np.random.default_rng(0)
    names = NAMES[:clusters]
    for cluster, name in enumerate(names):
        top_k = len(chooses(cluster, random))
        writer = RunWriter(
            home / name,
            cluster=name,
            clusters=names,
            layers=layers,
            experts=experts,
            emulated=False,
            top_k=top_k if recorded else 0,
        )
        with writer:
            for step in range(1, steps + 1):
                chosen_LTK = np.array(
                    [[chooses(cluster, random) for _ in range(tokens[cluster])] for _ in range(layers)]
                )
                load_LE = np.stack([np.bincount(ids_TK.ravel(), minlength=experts) for ids_TK in chosen_LTK])
                sample_LSK = np.zeros((layers, SAMPLED, top_k), dtype=np.int64)
                sample_LSK[:, : tokens[cluster]] = chosen_LTK[:, :SAMPLED] + 1
                writer.step(
                    step,
                    {"loss": 1.0, "tokens": tokens[cluster], "remote_rows": 10, "remote_pairs": 20},
                    {peer: {"dispatch": {"sent": 1000}} for peer in names if peer != name},
                    np.zeros((layers, clusters), dtype=np.int64),
                    load_LE,
                    chosen_LSK=sample_LSK if recorded else None,
                )
    return RunLog(home)


def propose_for(log: RunLog, held: Sequence[Sequence[int]], **options: Any) -> Proposal:
    """Propose a placement for equally sized clusters that currently hold the experts `held`."""
    placement = Placement(
        clusters=log.clusters, num_experts=log.experts, layers=dict.fromkeys(range(3, 3 + log.layers), held)
    )
    clusters = range(len(held))
    near = [sorted(clusters, key=lambda other, own=own: abs(other - own)) for own in clusters]
    return propose(log, placement, sizes=[2] * len(held), near=near, **options)


def sets(proposal: Proposal) -> list[set[int]]:
    """Return each cluster's proposed experts in the first MoE layer."""
    return [{*experts} for experts in proposal.proposed.placement.layers[3]]


HALVES = [[0, 1, 2, 3], [4, 5, 6, 7]]


@pytest.mark.parametrize("recorded", [True, False])
def test_experts_move_to_the_cluster_that_uses_them(tmp_path: Path, recorded: bool) -> None:
    """One cluster uses the odd experts and the other the even ones, which the loads alone reveal."""
    log = write(
        tmp_path, lambda c, random: random.permutation(4)[:2] * 2 + 1 - c, layers=2, recorded=recorded
    )
    result = propose_for(log, HALVES)
    assert sets(result) == [{1, 3, 5, 7}, {0, 2, 4, 6}]
    assert (result.now.crossing > 0, result.proposed.crossing) == (True, 0)
    assert result.moved() == [[2, 2], [2, 2]]
    assert result.chosen is recorded
    assert result.row_bytes == (100 if recorded else 50)


@pytest.mark.parametrize("group", [2, 4])
def test_co_selected_experts_are_grouped(tmp_path: Path, group: int) -> None:
    """Each group starts split across the clusters. For groups of four, the first swap alone saves nothing."""
    groups = 8 // group
    turns = itertools.cycle(range(groups))

    def chooses(_cluster: int, _random: np.random.Generator) -> Sequence[int]:
        return next(turns) + groups * np.arange(group)

    result = propose_for(write(tmp_path, chooses), HALVES)
    for own in range(groups):
        members = {int(expert) for expert in own + groups * np.arange(group)}
        assert [members <= held for held in sets(result)].count(True) == 1
    assert result.now.crossing == pytest.approx(2 * SAMPLED), "each token crossed"
    assert result.proposed.crossing == pytest.approx(SAMPLED, rel=0.2)


def test_expert_counts_and_load_balance_are_preserved(tmp_path: Path) -> None:
    """The first cluster has nearly all tokens, but taking all popular experts would idle the second."""

    def chooses(_: int, random: np.random.Generator) -> Sequence[int]:
        return [int(random.choice(8, p=[0.01, 0.24] * 4))]

    log = write(tmp_path, chooses, tokens=(SAMPLED, 2), steps=100)
    result = propose_for(log, [[0, 1, 2, 3, 4], [5, 6, 7]])
    assert [len(held) for held in sets(result)] == [5, 3]
    assert result.proposed.work_LC.max() <= 1.1 * max(result.now.work_LC.max(), result.now.work_LC.sum() / 2)
    assert result.proposed.crossing <= result.now.crossing


@pytest.mark.parametrize("clusters", [2, 3])
@pytest.mark.parametrize("seed", range(4))
def test_proposal_never_increases_traffic(tmp_path: Path, clusters: int, seed: int) -> None:
    """Each cluster has its own random expert preferences."""
    preferences = np.random.default_rng(seed).dirichlet([0.5] * 12, size=clusters) + 1e-3
    preferences /= preferences.sum(axis=1, keepdims=True)
    log = write(
        tmp_path,
        lambda c, random: random.choice(12, size=3, replace=False, p=preferences[c]),
        clusters=clusters,
        experts=12,
    )
    order = np.random.default_rng(seed).permutation(12).reshape(clusters, -1).tolist()
    result = propose_for(log, order)
    assert result.proposed.crossing <= result.now.crossing
    assert [len(held) for held in sets(result)] == [12 // clusters] * clusters
    again = propose_for(log, [sorted(held) for held in sets(result)])
    assert again.proposed.crossing <= result.proposed.crossing * (1 + 1e-9)


def test_sampling_noise_moves_no_experts(tmp_path: Path) -> None:
    """With uniform routing, gains on the optimization steps do not carry over to the held-out steps."""
    log = write(tmp_path, lambda _, random: random.permutation(8)[:2], steps=400)
    result = propose_for(log, [[3, 0, 1, 2], [4, 7, 5, 6]])
    assert result.moved() == [[0, 0]]
    assert result.proposed.placement.layers[3][0][0] == 3, "the order in which experts are packed stays"


def test_popular_experts_are_replicated(tmp_path: Path) -> None:
    """Replicas need memory, and must save more traffic than syncing them adds."""

    def chooses(cluster: int, random: np.random.Generator) -> Sequence[int]:
        return [0] if random.random() < 0.5 else [int(random.integers(1, 4)) + 4 * cluster]

    log = write(tmp_path, chooses)

    def copied(budget: float, sync: float) -> Proposal:
        cost = CopyCost(memory_bytes=[10, 10], sync_bytes=lambda copies: sync * (copies - 1))
        return propose_for(log, HALVES, budget_bytes=budget, cost=cost)

    result = copied(10, 100)
    assert [0 in held for held in sets(result)] == [True, True]
    assert (result.copies, result.copies_bytes, result.proposed.crossing) == (1, 100, 0)
    assert copied(9, 100).copies == 0
    assert copied(1000, 1e6).copies == 0
    with_copy = [[0, 1, 2, 3], [0, 4, 5, 6, 7]]
    with pytest.raises(PlacementError, match="this run has expert replicas, so --copies is required"):
        propose_for(log, with_copy)
    cost = CopyCost(memory_bytes=[10, 10], sync_bytes=lambda copies: 100.0 * (copies - 1))
    assert propose_for(log, with_copy, budget_bytes=0, cost=cost).copies == 0


def test_empty_or_mismatched_log_is_rejected(tmp_path: Path) -> None:
    log = write(tmp_path / "short", lambda c, _: [c], steps=0)
    with pytest.raises(PlacementError, match="short: no step was recorded yet"):
        propose_for(log, HALVES)
    log = write(tmp_path / "other", lambda c, _: [c], experts=9)
    placement = Placement(clusters=log.clusters, num_experts=8, layers={0: HALVES})
    with pytest.raises(
        PlacementError, match="the placement has 1 layers of 8 experts, but the log has 1 layers of 9 experts"
    ):
        propose(log, placement, sizes=[1, 1], near=[[0, 1], [1, 0]])
