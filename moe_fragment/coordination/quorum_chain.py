"""Keeps the fleet's quorums in a single chain, across restarts of the coordinator. This module does no I/O.

A commit needs the votes of a whole quorum, and a cluster stops voting when it asks for the next one. Two groups can
therefore commit only if a quorum has two successors, or if a new start overlaps the previous fleet. Three rules prevent
both:

1. A coordinator continues only from a quorum that it knows to be the latest. With an object store, it reads that quorum
   from the log. Otherwise a member with an unbroken lease must report it, or else all its members.
2. With an object store, a quorum takes effect only after a conditional write has appended it to the log.
3. A new start waits until the leases of the previous quorum have ended. Without a log, so does every quorum that drops
   a member, because rule 1 relies on it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Protocol


@dataclass(frozen=True)
class QuorumRecord:
    """The number and the members of a quorum. The default stands for a fleet that has had none."""

    number: int = 0
    attempts: Mapping[str, str] = field(default_factory=dict)
    """The ID of each member's attempt, by cluster name. Gateways of earlier releases report empty IDs."""

    @staticmethod
    def parse(number: int, members: Collection[str]) -> QuorumRecord:
        """Build a record from a mapping of cluster names to attempts, or from the names alone."""
        if isinstance(members, Mapping):
            return QuorumRecord(number, {str(name): str(attempt) for name, attempt in members.items()})
        return QuorumRecord(number, dict.fromkeys(map(str, members), ""))

    def includes(self, cluster: str, attempt: str) -> bool:
        """Return whether this attempt of `cluster` is a member."""
        return self.attempts.get(cluster) in (attempt, "")


class QuorumLog(Protocol):
    """Storage that outlives the coordinator, and that only one coordinator at a time can extend."""

    now: Callable[[], float]
    """The clock of `granting_until_s`. It never pauses."""

    @property
    def quorum(self) -> QuorumRecord:
        """The latest quorum that the log is known to hold."""

    @property
    def granting_until_s(self) -> float:
        """Heartbeats that have arrived by this time may be acknowledged."""

    @property
    def is_stalled(self) -> bool:
        """Whether this coordinator has been unable to write for so long that its peers may be unable too."""

    def propose(self, quorum: QuorumRecord) -> None:
        """Start to append `quorum`."""

    def has_inherited_lease(self, attempt: str) -> bool:
        """Return whether a lease that an earlier coordinator has granted to `attempt` may still be valid."""


class QuorumChain:
    """The latest quorum, and the leases that this coordinator has granted, each for `lease_s` seconds."""

    def __init__(self, now: Callable[[], float], lease_s: float, log: QuorumLog | None = None) -> None:
        self._now = now
        self._lease_s = lease_s
        self._log = log
        self.current = QuorumRecord() if log is None else log.quorum
        self._highest_number = self.current.number
        self._is_certain = bool(self.current.number)
        """Whether this coordinator has formed `current`, or has read it from the log."""
        self._has_witness = False
        self._reporters: set[str] = set()
        self._earlier_leases_end_s = now() + lease_s
        self._lease_ends_s: dict[str, float] = {}
        self._outgoing: list[str] = []
        """The attempts whose leases must end before `current` takes effect."""

    @property
    def is_proven(self) -> bool:
        """Whether `current` is known to have no successor."""
        if self._is_certain or self._has_witness:
            return True
        has_heard_all = self._reporters >= self.current.attempts.keys()
        return has_heard_all and self._now() >= self._earlier_leases_end_s

    def report(self, cluster: str, attempt: str, quorum: QuorumRecord, *, has_lease: bool) -> bool:
        """Take the last quorum of a gateway that connects into account. Return whether it has replaced `current`."""
        self._highest_number = max(self._highest_number, quorum.number)
        if self._is_certain:
            return False
        is_witness = has_lease and bool(quorum.number)
        is_member = self.current.includes(cluster, attempt)
        if is_member:
            is_adopted = quorum.number > self.current.number
        else:
            is_adopted = (is_witness, quorum.number) > (self._has_witness, self.current.number)
        if is_adopted:
            self._has_witness &= is_member
            self._reporters = {
                name for name in self._reporters if quorum.attempts.get(name) == self.current.attempts[name]
            }
            self.current = quorum
            for member in quorum.attempts.values():
                self._lease_ends_s.setdefault(member, self._earlier_leases_end_s)
        if quorum.number and self.current.includes(cluster, attempt):
            self._reporters.add(cluster)
            self._has_witness |= is_witness
        return is_adopted

    def grant_lease(self, attempt: str, since_s: float) -> None:
        """Record that `attempt` may commit until one lease after `since_s`."""
        self._lease_ends_s[attempt] = since_s + self._lease_s

    def release_lease(self, attempt: str) -> None:
        """Record that `attempt` has stopped committing."""
        self._lease_ends_s[attempt] = -math.inf

    def extend(self, attempts: Mapping[str, str]) -> None:
        """Form the next quorum. Its members may learn of it once `try_activate` has succeeded."""
        dropped = [attempt for attempt in self.current.attempts.values() if attempt not in attempts.values()]
        is_new_start = len(dropped) == len(self.current.attempts)
        self._outgoing = dropped if is_new_start or self._log is None else []
        self._highest_number += 1
        self.current = QuorumRecord(self._highest_number, attempts)
        self._is_certain = True
        self._lease_ends_s = {
            attempt: end_s for attempt, end_s in self._lease_ends_s.items() if end_s > self._now()
        }

    def try_activate(self) -> bool:
        """Return whether `current` has taken effect. Call this repeatedly after `extend`."""
        if any(map(self._may_hold_lease, self._outgoing)):
            return False
        if self._log is None:
            return True
        self._log.propose(self.current)
        return self._log.quorum == self.current

    def _may_hold_lease(self, attempt: str) -> bool:
        if self._now() < self._lease_ends_s.get(attempt, -math.inf):
            return True
        return self._log is not None and self._log.has_inherited_lease(attempt)
