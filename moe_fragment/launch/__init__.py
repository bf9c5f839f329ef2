"""Start the clusters of a run as processes, supervise them, and report progress.

A launcher runs next to the ranks for days, so it does not import torch. Work that needs torch runs in subprocesses.
"""

from moe_fragment.launch.fleet import is_complete, launch, place_ranks, result
from moe_fragment.launch.preflight import LaunchError

__all__ = ["LaunchError", "is_complete", "launch", "place_ranks", "result"]
