"""The fleet's control plane: membership, rendezvous, heartbeats and authentication. Does not import torch."""

from moe_fragment.coordination.connect import is_fleet_training, query_status
from moe_fragment.coordination.coordinator import Coordinator
from moe_fragment.coordination.leader_election import (
    LeaderElection,
    check_store,
    clear_store,
    is_fleet_training_in_store,
)
from moe_fragment.coordination.member import Member, Quorum
from moe_fragment.coordination.protocol import FleetError
from moe_fragment.coordination.secret import (
    SECRET,
    SECRET_FILE,
    AuthenticationError,
    authenticate,
    fleet_secret,
)

# Former names.
Lead = LeaderElection
Meeting = Quorum
StrangerError = AuthenticationError
ask = query_status
fleet_trains = is_fleet_training
prove = authenticate
store_trains = is_fleet_training_in_store

__all__ = [
    "SECRET",
    "SECRET_FILE",
    "AuthenticationError",
    "Coordinator",
    "FleetError",
    "Lead",
    "LeaderElection",
    "Meeting",
    "Member",
    "Quorum",
    "StrangerError",
    "ask",
    "authenticate",
    "check_store",
    "clear_store",
    "fleet_secret",
    "fleet_trains",
    "is_fleet_training",
    "is_fleet_training_in_store",
    "prove",
    "query_status",
    "store_trains",
]
