"""Synchronizes the trunk and replicated experts across clusters. Start reading at `protocol.py` and `strategies.py`."""

from moe_fragment.settings.sync import SyncConfig
from moe_fragment.sync.allreduce.gradient_sync import GradientSync
from moe_fragment.sync.asynchronous.client import AsynchronousSync
from moe_fragment.sync.asynchronous.syncer import Policy
from moe_fragment.sync.canonical import CanonicalVector, FlatRun
from moe_fragment.sync.divergence_guard import Guard
from moe_fragment.sync.local_steps.diloco import ParameterSync
from moe_fragment.sync.local_steps.fragment import Rounds
from moe_fragment.sync.local_steps.gossip import MixingSync
from moe_fragment.sync.outer_optimizer import OuterSGD
from moe_fragment.sync.protocol import SyncStrategy
from moe_fragment.sync.report import SyncReport
from moe_fragment.sync.sharded.rail_vector import RailVector
from moe_fragment.sync.state import checksum

Run = FlatRun
"""A backward-compatible alias of `FlatRun`."""

__all__ = [
    "AsynchronousSync",
    "CanonicalVector",
    "FlatRun",
    "GradientSync",
    "Guard",
    "MixingSync",
    "OuterSGD",
    "ParameterSync",
    "Policy",
    "RailVector",
    "Rounds",
    "Run",
    "SyncConfig",
    "SyncReport",
    "SyncStrategy",
    "checksum",
]
