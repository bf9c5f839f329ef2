"""Predicts training performance on a fleet and searches for the best configuration.

The package has a cost model, a simulator and a search. It imports neither torch nor the code that it predicts
(`train`, `fabric`, `sync`), so predictions and measurements stay independent.
"""

from moe_fragment.planning.check.run import Outcome, check_file
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.planner import Plan, plan
from moe_fragment.planning.simulator import Absence, Prediction, predict, replay, simulate
from moe_fragment.planning.sites import fleet_of

__all__ = [
    "Absence",
    "Job",
    "Outcome",
    "Plan",
    "Prediction",
    "check_file",
    "fleet_of",
    "plan",
    "predict",
    "replay",
    "simulate",
]
