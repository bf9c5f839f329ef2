"""Check whether a run can work on this host before starting it, and suggest a fix for each problem.

Each check is a function in `checks`. Checks run concurrently under a time limit and report when they are inconclusive.
They repair nothing, and test other hosts only for reachability.
"""

from moe_fragment.doctor.cross_host import compare
from moe_fragment.doctor.diagnosis import Diagnosis, before_start, diagnose
from moe_fragment.doctor.finding import Finding

__all__ = ["Diagnosis", "Finding", "before_start", "compare", "diagnose"]
