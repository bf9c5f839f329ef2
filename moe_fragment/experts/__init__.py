"""Expert parallelism across and within clusters: token dispatch, expert computation and combine."""

from moe_fragment.experts.dispatcher import ExpertPath, LayerPlacement
from moe_fragment.experts.expert_parallel import ExpertParallel
from moe_fragment.experts.interface import IMPLEMENTATION, register
from moe_fragment.experts.statistics import ExpertStatistics

__all__ = ["IMPLEMENTATION", "ExpertParallel", "ExpertPath", "ExpertStatistics", "LayerPlacement", "register"]
