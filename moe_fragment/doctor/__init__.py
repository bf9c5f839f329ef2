"""Whether a recipe can run on this host: found in seconds, before anything is started, with what to do about it.

Every check is a function of a module in `checks`. They run side by side, each with a time limit, and say so when they
cannot tell. Nothing is repaired here, and no other host is looked at but for whether it answers.
"""

from moe_fragment.doctor.cross_host import compare
from moe_fragment.doctor.diagnosis import Diagnosis, before_start, diagnose
from moe_fragment.doctor.finding import Finding

__all__ = ["Diagnosis", "Finding", "before_start", "compare", "diagnose"]
