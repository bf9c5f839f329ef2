"""The memory of a finished run, for the clusters that have missed its end.

A TCP coordinator keeps it. In a fleet with an object store, the coordinator ends with the run, so the store keeps it.
"""

from __future__ import annotations

import contextlib
import json

from moe_fragment.coordination.election_log import read_latest, run_requests
from moe_fragment.coordination.object_store import StoreClient, StoreError
from moe_fragment.coordination.protocol import Message
from moe_fragment.coordination.secret import AuthenticationError, fleet_secret

_OBJECT = "finished"
_OUTAGE_TIMEOUT_S = 5.0


class RunEnd:
    """Remembers the end of a run until a fleet starts again."""

    def __init__(self, announcement: Message | None = None, quorum_id: int = 0) -> None:
        self.announcement = announcement
        self._quorum_id = quorum_id

    def answer(self, message: Message, quorum_id: int) -> int | None:
        """Record an announcement, or return the final step to a cluster that asks with the same settings."""
        if "finished" in message:
            self.announcement = message
            self._quorum_id = quorum_id
            return None
        end = self.announcement
        if end is None or end["finished"] != message["has_finished"] or quorum_id != self._quorum_id:
            return None
        if message["cluster"] not in end["absent"]:  # a cluster that has finished is starting again
            self.announcement = None
            return None
        return int(end["step"])


def ask_store(address: str, message: Message) -> int | None:
    """Like `RunEnd.answer`, for the fleet whose folder is `address`. Return None if the store does not answer."""
    with contextlib.suppress(ConnectionError, StoreError, AuthenticationError):
        client = StoreClient(
            address, fleet_secret(), outage_timeout_s=_OUTAGE_TIMEOUT_S, report=lambda _: None
        )
        stored = client.read(_OBJECT)
        if stored is None and "finished" not in message:
            return None
        end = RunEnd(*json.loads(stored or "[]"))
        quorum_id = run_requests(client, read_latest()).quorum.number
        step = end.answer(message, quorum_id)
        if "finished" in message:
            client.write(_OBJECT, json.dumps([message, quorum_id]).encode())
        elif end.announcement is None:
            client.remove([_OBJECT])
        return step
    return None
