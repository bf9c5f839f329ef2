"""Starts the clusters of a recipe as processes, watches them, and says how far they are.

A launch lives as long as the run, for days, beside the ranks. So it imports nothing that trains; what needs torch is
done by processes beside it.
"""

from moe_fragment.launch.fleet import is_complete, launch, place_ranks, result
from moe_fragment.launch.preflight import LaunchError

__all__ = ["LaunchError", "is_complete", "launch", "place_ranks", "result"]
