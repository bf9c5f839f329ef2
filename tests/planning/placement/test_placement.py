"""Placements from made-up logs whose best answer is known."""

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
"""The experts that a token of a cluster chooses."""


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
    """A log in which every token was looked at, if there are no more than are recorded; or only loads."""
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


def placed(log: RunLog, held: Sequence[Sequence[int]], **options: Any) -> Proposal:
    """What is proposed to clusters of equal size."""
    placement = Placement(
        clusters=log.clusters, num_experts=log.experts, layers=dict.fromkeys(range(3, 3 + log.layers), held)
    )
    clusters = range(len(held))
    near = [sorted(clusters, key=lambda other, own=own: abs(other - own)) for own in clusters]
    return propose(log, placement, sizes=[2] * len(held), near=near, **options)


def sets(proposal: Proposal) -> list[set[int]]:
    """Experts of each cluster in the first layer."""
    return [{*experts} for experts in proposal.proposed.placement.layers[3]]


HALVES = [[0, 1, 2, 3], [4, 5, 6, 7]]


@pytest.mark.parametrize("recorded", [True, False])
def test_experts_go_where_their_tokens_are(tmp_path: Path, recorded: bool) -> None:
    """Odd ones are used by one cluster only, even ones by the other; loads alone say so too."""
    log = write(
        tmp_path, lambda c, random: random.permutation(4)[:2] * 2 + 1 - c, layers=2, recorded=recorded
    )
    found = placed(log, HALVES)
    assert sets(found) == [{1, 3, 5, 7}, {0, 2, 4, 6}]
    assert (found.now.crossing > 0, found.proposed.crossing) == (True, 0)
    assert found.moved() == [[2, 2], [2, 2]]
    assert found.chosen is recorded
    assert found.row_bytes == (100 if recorded else 50)


@pytest.mark.parametrize("group", [2, 4])
def test_experts_that_act_together_are_together(tmp_path: Path, group: int) -> None:
    """Both clusters use all, in groups that lie across both. A group of four does not gain by its first move."""
    groups = 8 // group
    turns = itertools.cycle(range(groups))

    def chooses(_cluster: int, _random: np.random.Generator) -> Sequence[int]:
        return next(turns) + groups * np.arange(group)

    found = placed(write(tmp_path, chooses), HALVES)
    for own in range(groups):
        members = {int(expert) for expert in own + groups * np.arange(group)}
        assert [members <= held for held in sets(found)].count(True) == 1
    assert found.now.crossing == pytest.approx(2 * SAMPLED), "each token crossed"
    assert found.proposed.crossing == pytest.approx(SAMPLED, rel=0.2)


def test_clusters_keep_their_numbers_and_their_part_of_the_work(tmp_path: Path) -> None:
    """The first cluster reads nearly all, and would like to have the busy experts; but the others would stand idle."""

    def chooses(_: int, random: np.random.Generator) -> Sequence[int]:
        return [int(random.choice(8, p=[0.01, 0.24] * 4))]

    log = write(tmp_path, chooses, tokens=(SAMPLED, 2), steps=100)
    found = placed(log, [[0, 1, 2, 3, 4], [5, 6, 7]])
    assert [len(held) for held in sets(found)] == [5, 3]
    assert found.proposed.work_LC.max() <= 1.1 * max(found.now.work_LC.max(), found.now.work_LC.sum() / 2)
    assert found.proposed.crossing <= found.now.crossing


@pytest.mark.parametrize("clusters", [2, 3])
@pytest.mark.parametrize("seed", range(4))
def test_never_worse_than_what_there_is(tmp_path: Path, clusters: int, seed: int) -> None:
    """Whatever routers do: clusters have tastes of their own, and no structure is given."""
    tastes = np.random.default_rng(seed).dirichlet([0.5] * 12, size=clusters) + 1e-3
    tastes /= tastes.sum(axis=1, keepdims=True)
    log = write(
        tmp_path,
        lambda c, random: random.choice(12, size=3, replace=False, p=tastes[c]),
        clusters=clusters,
        experts=12,
    )
    order = np.random.default_rng(seed).permutation(12).reshape(clusters, -1).tolist()
    found = placed(log, order)
    assert found.proposed.crossing <= found.now.crossing
    assert [len(held) for held in sets(found)] == [12 // clusters] * clusters
    again = placed(log, [sorted(held) for held in sets(found)])
    assert again.proposed.crossing <= found.proposed.crossing * (1 + 1e-9)


def test_nothing_moves_for_nothing(tmp_path: Path) -> None:
    """Every choice is as likely as any other: what fits the tokens that were looked at does not fit the next ones."""
    log = write(tmp_path, lambda _, random: random.permutation(8)[:2], steps=400)
    found = placed(log, [[3, 0, 1, 2], [4, 7, 5, 6]])
    assert found.moved() == [[0, 0]]
    assert found.proposed.placement.layers[3][0][0] == 3, "the order in which experts are packed stays"


def test_copies_of_what_everybody_needs(tmp_path: Path) -> None:
    """As many as there is memory for, if they save more than it takes to keep them equal."""

    def chooses(cluster: int, random: np.random.Generator) -> Sequence[int]:
        return [0] if random.random() < 0.5 else [int(random.integers(1, 4)) + 4 * cluster]

    log = write(tmp_path, chooses)

    def copied(budget: float, sync: float) -> Proposal:
        cost = CopyCost(memory_bytes=[10, 10], sync_bytes=lambda copies: sync * (copies - 1))
        return placed(log, HALVES, budget_bytes=budget, cost=cost)

    found = copied(10, 100)
    assert [0 in held for held in sets(found)] == [True, True]
    assert (found.copies, found.copies_bytes, found.proposed.crossing) == (1, 100, 0)
    assert copied(9, 100).copies == 0
    assert copied(1000, 1e6).copies == 0
    with_copy = [[0, 1, 2, 3], [0, 4, 5, 6, 7]]
    with pytest.raises(PlacementError, match="some experts have copies; say what memory"):
        placed(log, with_copy)
    cost = CopyCost(memory_bytes=[10, 10], sync_bytes=lambda copies: 100.0 * (copies - 1))
    assert placed(log, with_copy, budget_bytes=0, cost=cost).copies == 0


def test_a_log_without_steps_or_of_another_model(tmp_path: Path) -> None:
    log = write(tmp_path / "short", lambda c, _: [c], steps=0)
    with pytest.raises(PlacementError, match="short: no step was recorded yet"):
        placed(log, HALVES)
    log = write(tmp_path / "other", lambda c, _: [c], experts=9)
    placement = Placement(clusters=log.clusters, num_experts=8, layers={0: HALVES})
    with pytest.raises(PlacementError, match="its placement has 1 layers of 8 experts, its log 1 of 9"):
        propose(log, placement, sizes=[1, 1], near=[[0, 1], [1, 0]])
