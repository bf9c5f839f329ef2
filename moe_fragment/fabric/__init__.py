"""Cross-cluster communication: token transfers, collectives, rendezvous, commit votes and link emulation."""

from moe_fragment.coordination import Coordinator, FleetError
from moe_fragment.coordination.errors import FleetConfigError
from moe_fragment.fabric.commit_scope import CommitScope
from moe_fragment.fabric.connect import connect
from moe_fragment.fabric.fabric import Fabric
from moe_fragment.fabric.routes import Route
from moe_fragment.fabric.transfer import Transfer, WaitClock
from moe_fragment.fabric.vote_result import FAILED, OK, OVERFLOW, SKIPPED, VoteResult
from moe_fragment.settings.fabric import FabricConfig

# Former names.
Together = CommitScope
Verdict = VoteResult

__all__ = [
    "FAILED",
    "OK",
    "OVERFLOW",
    "SKIPPED",
    "CommitScope",
    "Coordinator",
    "Fabric",
    "FabricConfig",
    "FleetConfigError",
    "FleetError",
    "Route",
    "Together",
    "Transfer",
    "Verdict",
    "VoteResult",
    "WaitClock",
    "connect",
]
