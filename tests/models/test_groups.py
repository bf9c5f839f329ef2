"""Group-limited routing with absent clusters, rerouting and placements that split a group."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from moe_fragment.experts.token_dropping import TokenDropper
from moe_fragment.models.placement import split_group_warning
from moe_fragment.models.router import FragmentMoeRouter
from moe_fragment.placement import Placement
from tests.models.conftest import MakeModel

GROUPS = {"n_group": 4, "topk_group": 2, "num_experts_per_tok": 3, "scoring": "sigmoid"}


def router_of(config: Any) -> tuple[FragmentMoeRouter, torch.Tensor]:
    router = FragmentMoeRouter(config(**GROUPS))
    generator = torch.Generator().manual_seed(0)
    with torch.no_grad():
        router.weight.normal_(generator=generator)
    return router, torch.randn(200, 32, generator=generator)


@pytest.mark.parametrize("held", [None, (0, 1, 4, 5, 6, 7), (2, 3, 6, 7), (0, 2, 4, 6), (1, 2, 3)])
def test_restricted_router_selects_top_k_available_experts(config: Any, held: tuple[int, ...] | None) -> None:
    """If only whole groups are available, a token uses at most two of them."""
    router, hidden = router_of(config)
    router.restrict(held)
    _, weights, chosen = router(hidden)
    assert all(len({*row}) == 3 and {*row} <= {*(held or range(8))} for row in chosen.tolist())
    assert weights.isfinite().all()
    visited = [len({expert // 2 for expert in row}) for row in chosen.tolist()]
    assert max(visited) == (3 if held == (0, 2, 4, 6) else 2)


def test_rerouting_respects_group_limit(config: Any) -> None:
    router, hidden = router_of(config)
    owner = torch.tensor([0, 0, 0, 0, 1, 1, 2, 2])
    free = router(hidden)[2]
    dropper = TokenDropper(3, 0)
    router.reroute = lambda choose, choice, scores: dropper.choose(choose, choice, scores, owner, counts=True)
    assert torch.equal(router(hidden)[2], free)
    dropper.set_thresholds([0.0, 0.1, 1.1])
    chosen = router(hidden)[2]
    where = owner[chosen]
    assert not (where == 2).any()
    assert 0 < (where == 1).sum() < (owner[free] == 1).sum()
    assert all(len({*row}) == 3 and len({expert // 2 for expert in row}) == 2 for row in chosen.tolist())


def test_clusters_that_hold_parts_of_groups_are_named(make_model: MakeModel) -> None:
    def warning_for(*held: list[int], **options: int) -> str | None:
        placement = Placement(clusters=("ada", "bob"), num_experts=8, layers={0: held, 1: held})
        return split_group_warning(make_model(**{**GROUPS, **options}), placement)

    assert warning_for([0, 1, 4, 5], [2, 3, 6, 7]) is None
    assert warning_for([0, 1, 2], [3, 4, 5, 6, 7], topk_group=4) is None, "which limits nothing"
    warning = warning_for([0, 1, 4, 5, 2, 3], [2, 6, 7])
    assert warning is not None
    assert "cluster bob holds only part of a group" in warning
