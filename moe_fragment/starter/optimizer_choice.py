"""Chooses the optimizer of a new model: Muon, unless its fp64 arithmetic costs more time than it saves."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from moe_fragment.planning.cost_model.muon import fp64_s
from moe_fragment.planning.search.preference import burden
from moe_fragment.planning.search.result import PlanRow
from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe
from moe_fragment.settings.strategies import ALL_REDUCE
from moe_fragment.starter.proposal import Proposal
from moe_fragment.starter.request import Request

DEFAULT_OPTIMIZER = "muon"
MUON_SPEEDUP = 1.14
"""How many times fewer steps than AdamW Muon is assumed to need. Marin measured this on an MoE of width 1,280, and 1.31
at width 512 (marin-community/marin, issues 5596 and 5597)."""
REASONS = {
    "train.optimizer=muon": "needs fewer steps than AdamW, at the same learning rate (arXiv:2502.16982)",
    "train.optimizer=adamw": "Muon needs fp64 to keep the clusters identical, which is slow on these GPUs",
}


def plan_with_best_optimizer(
    recipe: Recipe, request: Request, plan: Callable[[Recipe], Proposal]
) -> Proposal:
    """Plan `recipe`, which has the default optimizer or the user's. Switch to AdamW if that reaches a loss sooner."""
    proposal = plan(recipe)
    if request.decides("train.optimizer") or proposal.row is None or not _has_slow_fp64(proposal.row):
        return proposal
    try:
        with_adamw = plan(request.update(recipe, "train", optimizer="adamw"))
    except ConfigError:  # AdamW needs more memory.
        return proposal
    row = with_adamw.row
    is_better = row is not None and not row.too_full and MUON_SPEEDUP * burden(row) < burden(proposal.row)
    return with_adamw if is_better else proposal


def _has_slow_fp64(row: PlanRow) -> bool:
    """Return whether fp64 could cost a gradient all-reduce what Muon gains. The plan may have avoided one for that."""
    summing = replace(row.candidate, strategy=ALL_REDUCE)
    slowest_s = max(fp64_s(row.job, site, summing) for site in row.fleet.sites)
    return slowest_s > (1 - 1 / MUON_SPEEDUP) * row.prediction.step_s
