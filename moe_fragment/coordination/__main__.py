"""The coordinator subprocess of `moe-fragment launch`. To start one manually, use `moe-fragment coordinator`."""

from __future__ import annotations

import sys

from moe_fragment.coordination.coordinator import Coordinator
from moe_fragment.coordination.leader_election import LeaderElection, clear_store
from moe_fragment.coordination.object_store import is_store


def coordinate(clusters: int, location: str, heartbeat_timeout_s: float, host: str) -> None:
    """Run the fleet's coordinator until standard input closes.

    Any line on standard input tells the fleet to stop.

    Clusters reach the coordinator at `location`, which is a port on `host` or an object-store folder. The folder is
    deleted on exit, so only this fleet may use it.
    """
    if is_store(location):
        election = LeaderElection(location, clusters=clusters, heartbeat_timeout_s=heartbeat_timeout_s)
        election.take_leadership()
        for _ in sys.stdin:
            election.stop()
        election.close()
        clear_store(location)
        return
    coordinator = Coordinator(
        clusters, host=host, port=int(location), heartbeat_timeout_s=heartbeat_timeout_s
    )
    for _ in sys.stdin:
        coordinator.stop()
    coordinator.close()


if __name__ == "__main__":
    coordinate(int(sys.argv[1]), sys.argv[2], float(sys.argv[3]), sys.argv[4])
