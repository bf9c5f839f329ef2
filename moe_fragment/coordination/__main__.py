"""The coordinator that `moe-fragment launch` starts beside itself: `python -m moe_fragment.coordination`.

It ends when its standard input does, and a line there tells the fleet to stop. `moe-fragment coordinator` is the one
for people.
"""

from __future__ import annotations

import sys

from moe_fragment.coordination.coordinator import Coordinator
from moe_fragment.coordination.leader_election import Lead, clear_store
from moe_fragment.coordination.object_store import is_store


def coordinate(clusters: int, place: str, heartbeat_timeout_s: float, host: str) -> None:
    """Serve a fleet until standard input ends.

    Args:
        clusters: how many it has.
        place: a port, or a folder in a store that this fleet alone uses, and which is removed then.
        heartbeat_timeout_s: silence after which a cluster is gone.
        host: name or address under which it reaches this machine at the port.

    Raises:
        FleetError: the port is taken, or the store cannot be used.
    """
    if is_store(place):
        lead = Lead(place, clusters=clusters, heartbeat_timeout_s=heartbeat_timeout_s)
        lead.take()
        for _ in sys.stdin:
            lead.stop()
        lead.close()
        clear_store(place)
        return
    coordinator = Coordinator(clusters, host=host, port=int(place), heartbeat_timeout_s=heartbeat_timeout_s)
    for _ in sys.stdin:
        coordinator.stop()
    coordinator.close()


if __name__ == "__main__":
    coordinate(int(sys.argv[1]), sys.argv[2], float(sys.argv[3]), sys.argv[4])
