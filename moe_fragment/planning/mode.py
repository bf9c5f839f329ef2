"""What a plan's sync strategy and expert exchange imply. Other modules ask `candidate.mode`, and compare no names."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache
from typing import Literal

from moe_fragment.settings.experts import ExchangeMode
from moe_fragment.settings.mode import LAYER_PARALLELISM, Parallelism, expert_parallelism
from moe_fragment.settings.strategies import ALL_REDUCE, STRATEGIES, Strategy, StrategyName

PlannedStrategy = Literal[StrategyName, "pipeline"]
"""A recipe's sync strategy, or `pipeline` for cross-cluster pipeline parallelism."""


@dataclass(frozen=True, kw_only=True)
class PlanMode(Parallelism):
    """How the clusters of a plan divide their work, and how they synchronize."""

    sync: Strategy
    """The traits of the sync strategy. A pipeline has those of the all-reduce, which sums its tied embedding."""

    @property
    def all_reduces_gradients(self) -> bool:
        """Whether clusters sync by the default all-reduce in every step."""
        return self.sync is STRATEGIES[ALL_REDUCE]

    @property
    def has_outer_steps(self) -> bool:
        """Whether all clusters combine their local steps in a synchronous outer step, as in DiLoCo."""
        return self.sync.has_local_steps and not self.sync.asynchronous

    @property
    def steps_in_lockstep(self) -> bool:
        """Whether clusters communicate in every step."""
        return self.uses_remote_experts or not self.sync.has_local_steps

    @property
    def meets_only_at_outer_steps(self) -> bool:
        """Whether clusters can agree on a checkpoint, or admit a recovered cluster, only at an outer step."""
        return self.has_outer_steps and not self.steps_in_lockstep


@cache
def resolve_plan_mode(strategy: PlannedStrategy, exchange: ExchangeMode) -> PlanMode:
    """Derive the mode from the fields of a `Candidate`."""
    if strategy == "pipeline":
        return PlanMode(**vars(LAYER_PARALLELISM), sync=STRATEGIES[ALL_REDUCE])
    return PlanMode(**vars(expert_parallelism(exchange)), sync=STRATEGIES[strategy])
