"""Who is in the fleet, and what its clusters tell each other besides training; needs no torch."""

from moe_fragment.coordination.connect import ask, fleet_trains
from moe_fragment.coordination.coordinator import Coordinator
from moe_fragment.coordination.leader_election import Lead, check_store, clear_store, store_trains
from moe_fragment.coordination.member import Meeting, Member
from moe_fragment.coordination.protocol import FleetError
from moe_fragment.coordination.secret import SECRET, SECRET_FILE, StrangerError, fleet_secret, prove

__all__ = [
    "SECRET",
    "SECRET_FILE",
    "Coordinator",
    "FleetError",
    "Lead",
    "Meeting",
    "Member",
    "StrangerError",
    "ask",
    "check_store",
    "clear_store",
    "fleet_secret",
    "fleet_trains",
    "prove",
    "store_trains",
]
