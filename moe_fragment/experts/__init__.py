"""Expert parallelism across and within clusters: token dispatch, expert computation and combine."""

from moe_fragment.experts.cross_cluster import CrossClusterDispatcher
from moe_fragment.experts.expert_parallel import ExpertParallel
from moe_fragment.experts.interface import IMPLEMENTATION, register
from moe_fragment.experts.layer_placement import LayerPlacement
from moe_fragment.experts.statistics import ExpertStatistics

__all__ = [
    "IMPLEMENTATION",
    "CrossClusterDispatcher",
    "ExpertParallel",
    "ExpertStatistics",
    "LayerPlacement",
    "register",
]
