"""How clusters talk: membership, rails, routes, the byte meter and link emulation."""

from moe_fragment.coordination import Coordinator, FleetError
from moe_fragment.fabric.commit_vote import Together
from moe_fragment.fabric.connect import connect
from moe_fragment.fabric.fabric import Fabric
from moe_fragment.fabric.routes import Route
from moe_fragment.fabric.transfer import Transfer, WaitClock
from moe_fragment.fabric.vote_result import FAILED, OK, OVERFLOW, Verdict
from moe_fragment.settings.fabric import FabricConfig

__all__ = [
    "FAILED",
    "OK",
    "OVERFLOW",
    "Coordinator",
    "Fabric",
    "FabricConfig",
    "FleetError",
    "Route",
    "Together",
    "Transfer",
    "Verdict",
    "WaitClock",
    "connect",
]
