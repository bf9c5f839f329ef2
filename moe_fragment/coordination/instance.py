"""Asks the coordinator whether another instance of `moe-fragment join` is running a cluster."""

from __future__ import annotations

from moe_fragment.coordination.query import ask_coordinator

INSTANCE = "MOE_FRAGMENT_INSTANCE"
"""The environment variable in which `join` passes its id to the ranks. The ids of their attempts begin with it."""


def has_other_instance(address: str, cluster: str, instance: str, heartbeat_timeout_s: float) -> bool:
    """Return whether live ranks that `instance` did not start run `cluster`, or False if no coordinator answers."""
    # The coordinator first waits until such ranks send a heartbeat or time out.
    reply = ask_coordinator(address, {"cluster": cluster, "other_than": instance}, 2 * heartbeat_timeout_s)
    return reply is not None and bool(reply["is_running"])
