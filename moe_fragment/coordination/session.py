"""What a gateway knows of its membership, and tells each coordinator that it connects to. This module does no I/O."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

from moe_fragment.coordination.lease import Lease
from moe_fragment.coordination.protocol import Message
from moe_fragment.coordination.quorum_chain import QuorumRecord

_REPLAYED_GATHERS = 2
"""How many recent all-gather values to resend to a restarted coordinator, for clusters still awaiting the results.
No cluster can be more than this many all-gathers behind.
"""


class Session:
    """The state of one gateway of one attempt of `cluster`. It outlasts connections and coordinators.

    Args:
        names: the names of all clusters.
        rail, rails: this gateway's rail index, and the number of rails.
        uses_store: whether the fleet communicates through an object store.
    """

    def __init__(
        self,
        cluster: str,
        attempt: str,
        names: Sequence[str],
        lease: Lease,
        *,
        rail: int = 0,
        rails: int = 1,
        uses_store: bool,
    ) -> None:
        self.lease = lease
        self.fleet = ""
        """The ID that the first coordinator has assigned to this fleet."""
        self.is_late = False
        """Whether the fleet had already started, or chosen its initial members, when this gateway first connected."""
        self.quorum = QuorumRecord()
        self._cluster = cluster
        self._attempt = attempt
        self._started_at_s = time.monotonic()
        self._names = names
        self._rail = rail
        self._rails = rails
        self._uses_store = uses_store
        self._start: Message = {}
        """The attempts that began a start together with this one, and the number of the quorum before it."""
        self._gathers: list[tuple[str, Any, list[str], bool]] = []
        self._kept_results: dict[str, dict[str, Any]] = {}

    @property
    def may_commit(self) -> bool:
        """Whether the cluster may cast a commit vote now.

        A quorum of all clusters on direct links needs no lease, because no cluster is left to form a second group.
        """
        if not self.quorum.number:  # only the gateway of rail 0 takes part in a rendezvous
            return True
        is_complete = len(self.quorum.attempts) == len(self._names)
        return (is_complete and not self._uses_store) or self.lease.is_valid

    def greeting(self) -> Message:
        """Return the first message of a connection, from which a new coordinator rebuilds its state."""
        return {
            "cluster": self._cluster,
            "rail": self._rail,
            "rails": self._rails,
            "life": self._attempt,
            "age_s": time.monotonic() - self._started_at_s,
            "clusters": [*self._names],
            "fleet": self.fleet,
            "meetings": self.quorum.number,
            "members": self.quorum.attempts,
            "has_lease": self.lease.is_valid,
            "start": self._start,
            "said": self._gathers,
            "results": self._kept_results if self.quorum.number or self._start else {},
        }

    def record_registration(self, reply: Message) -> None:
        """Record the reply to `greeting`."""
        if not self.fleet:
            self.fleet = reply["fleet"]
            self.is_late = reply["late"]

    def record_gather(self, topic: str, reply: Message, *, kept: bool) -> None:
        """Record the result of an all-gather."""
        values = reply["heard"]
        if kept:
            self._kept_results = {**self._kept_results, topic: values}
        start = reply.get("start")
        if start and start["members"].get(self._cluster) == self._attempt and not self.quorum.number:
            self._start = start
        persistent = [entry for entry in self._gathers if entry[3]]
        recent = [entry for entry in self._gathers if not entry[3]][1 - _REPLAYED_GATHERS :]
        self._gathers = persistent + recent
        if self._cluster in values:  # otherwise the fleet started without this cluster
            self._gathers.append((topic, values[self._cluster], [*values], kept))

    def record_quorum(self, reply: Message) -> None:
        """Record the result of a rendezvous."""
        self.quorum = QuorumRecord.parse(reply["meeting"], reply.get("members", [*reply["heard"]]))
        self._start = {}
