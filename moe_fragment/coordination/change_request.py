"""Asks a running fleet to stop so that its cluster list can change.

When run as a program, its arguments are the coordinator's address and the names in the new cluster list.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence

from moe_fragment.coordination.query import ask_coordinator


def running_clusters(address: str, *, change_to: Sequence[str] = ()) -> list[str] | None:
    """Ask the coordinator at `address` for the names of its fleet's clusters.

    Returns an empty list if no fleet is running, and None if the coordinator does not answer.

    Passing a different list of clusters as `change_to` also stops the fleet. All clusters save a checkpoint at the same
    step and exit. Clusters that are not in the new list hand over their experts before they exit.
    """
    reply = ask_coordinator(address, {"change_to": [*change_to]})
    return None if reply is None else [*reply["clusters"]]


if __name__ == "__main__":
    sys.exit(running_clusters(sys.argv[1], change_to=sys.argv[2:]) is None)
