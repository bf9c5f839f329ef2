"""The log in an object store that decides who hosts the coordinator, and which quorum is the latest.

Entries are numbered objects, and each is created with a conditional write, so every entry has one successor. A process
becomes the leader by appending an entry, renews its leadership by appending another, and appends every new quorum. A
leader that cannot write, or that has been replaced, thus cannot change the membership or renew a cluster's lease.

With a heartbeat timeout T, no lease outlives its leader's term:

1. The leader acknowledges only the heartbeats that arrive within T/2 of the start of its last successful write.
2. An acknowledgement lets a cluster commit until T after it has sent that heartbeat.
3. Another process takes over only after it has seen the same latest entry for 1.5 T.

The protocol does no I/O. Its generators yield requests to the store, which `run_requests` sends.
"""

from __future__ import annotations

import json
import math
from collections import deque
from collections.abc import Callable, Generator
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from moe_fragment.coordination.object_store import StoreClient
from moe_fragment.coordination.quorum_chain import QuorumRecord

FOLDER = "leaders"
"""The folder of the log. The earliest releases left unencrypted objects in `lead`."""
RENEWALS_PER_TIMEOUT = 4
_GRANT_TIMEOUTS = 0.5
_TAKEOVER_TIMEOUTS = 1 + _GRANT_TIMEOUTS
_STALL_TIMEOUTS = 0.75
"""A cluster whose writes hang from the same moment as the leader's has been silent for less than a timeout by then."""
_LEFT = "left-"
"""The prefix of the objects by which attempts give up their leases, for leaders that did not see them leave."""


class StoreRequest(NamedTuple):
    """A call of a method of `StoreClient`."""

    method: str
    arguments: tuple[Any, ...]


type Requests[T] = Generator[StoreRequest, Any, T]


@dataclass(frozen=True)
class Entry:
    """An entry of the log. The default stands for an empty log."""

    number: int = 0
    leader: str = ""
    """The address of the coordinator; empty if the leader has resigned."""
    timeout_s: float = 0.0
    """The leader's heartbeat timeout."""
    quorum: QuorumRecord = QuorumRecord()  # noqa: RUF009 (immutable)

    def encode(self) -> bytes:
        """Return the content of the entry's object."""
        fields = {
            "leader": self.leader,
            "timeout_s": self.timeout_s,
            "quorum": self.quorum.number,
            "members": self.quorum.attempts,
        }
        return json.dumps(fields).encode()

    @staticmethod
    def decode(number: int, content: bytes) -> Entry:
        """Parse an entry's object. Those of earlier releases hold only the leader's address."""
        if not content.startswith(b"{"):
            return Entry(number, content.decode())
        fields = json.loads(content)
        quorum = QuorumRecord(fields["quorum"], fields["members"])
        return Entry(number, fields["leader"], fields["timeout_s"], quorum)


def run_requests[T](client: StoreClient, requests: Requests[T]) -> T:
    """Send the requests of a generator to the store, and return its result."""
    result = None
    while True:
        try:
            method, arguments = requests.send(result)
        except StopIteration as end:
            value: T = end.value
            return value
        result = getattr(client, method)(*arguments)


def read_latest() -> Requests[Entry]:
    """Return the latest entry, or raise ConnectionError if it is listed but not yet readable."""
    names = yield StoreRequest("names", (FOLDER,))
    number = max(_numbers(names), default=0)
    if not number:
        return Entry()
    content = yield StoreRequest("read", (_object_name(number),))
    if content is None:
        raise ConnectionError("the elected coordinator's address is not yet readable in the object store")
    return Entry.decode(number, content)


def give_up_lease(attempt: str) -> Requests[None]:
    """Record that `attempt` has left the fleet, so that the next start need not wait for its lease."""
    yield StoreRequest("write", (f"{FOLDER}/{_LEFT}{attempt}", b""))


class LeaderWatch:
    """Decides whether the leader is alive. The clock `now` may pause, but must not run fast."""

    def __init__(self, timeout_s: float, now: Callable[[], float]) -> None:
        self._timeout_s = timeout_s
        self._now = now
        self._seen = (-1, 0.0)
        """The number of the latest entry, and when it was first seen. One value, because two threads set it."""

    def poll(self) -> Requests[None]:
        """Follow the log while the leader is alive, so that its death is not measured from the next connection."""
        names = yield StoreRequest("names", (FOLDER,))
        self._age_s(max(_numbers(names), default=0))

    def has_leader(self, latest: Entry) -> bool:
        """Return False if the leader has resigned, or if the log has ended with `latest` for too long."""
        limit_s = _TAKEOVER_TIMEOUTS * max(self._timeout_s, latest.timeout_s)
        return bool(latest.leader) and self._age_s(latest.number) <= limit_s

    def is_overdue(self, latest: Entry) -> bool:
        """Return whether the leader has missed several renewals, so that a connection to it would only time out."""
        return self._age_s(latest.number) > _STALL_TIMEOUTS * max(self._timeout_s, latest.timeout_s)

    def _age_s(self, number: int) -> float:
        seen = self._seen
        if seen[0] != number:
            seen = self._seen = (number, self._now())
        return self._now() - seen[1]


class Leadership:
    """One term of the coordinator at `address`, from the entry that follows `latest`. This is its `QuorumLog`.

    The term begins with the first successful `renew`. Only one generator may run at a time.

    Args:
        is_forced: whether the previous leader may still be within its term.
    """

    def __init__(
        self,
        latest: Entry,
        address: str,
        timeout_s: float,
        now: Callable[[], float],
        *,
        is_forced: bool = False,
    ) -> None:
        self.now = now
        self.on_proposal: Callable[[], None] = lambda: None
        """Called when `renew` has become due early."""
        self._entry = replace(latest, leader=address, timeout_s=timeout_s)
        self._proposal = latest.quorum
        self._renewed_at_s = -math.inf
        self._has_ended = False
        self._inherited = latest.quorum
        self._inherited_leases_end_s = -math.inf
        if is_forced or not latest.leader:
            self._inherited_leases_end_s = now() + latest.timeout_s * (_TAKEOVER_TIMEOUTS if is_forced else 1)
        self._names: list[str] = []
        self._appended: deque[tuple[float, int]] = deque()
        """The time and number of the recent entries of this term."""
        self._oldest_needed = 0

    @property
    def quorum(self) -> QuorumRecord:
        """The latest quorum that the log is known to hold."""
        return self._entry.quorum

    @property
    def granting_until_s(self) -> float:
        """Heartbeats that have arrived by this time may be acknowledged."""
        return -math.inf if self._has_ended else self._renewed_at_s + _GRANT_TIMEOUTS * self._entry.timeout_s

    @property
    def is_stalled(self) -> bool:
        """Whether the last successful write began so long ago that silent clusters may not be to blame."""
        return self.now() - self._renewed_at_s > _STALL_TIMEOUTS * self._entry.timeout_s

    def renewal_wait_s(self, longest_failure_s: float) -> float:
        """Return the time until `renew` is due, given for how long a request of this process has been failing.

        A leader that can write but not read would block the fleet, so it lets its term run out.
        """
        interval_s = self._entry.timeout_s / RENEWALS_PER_TIMEOUT
        if longest_failure_s > 2 * interval_s:
            return interval_s / RENEWALS_PER_TIMEOUT
        if self._proposal != self.quorum:
            return 0.0
        return self._renewed_at_s + interval_s - self.now()

    def propose(self, quorum: QuorumRecord) -> None:
        """Append `quorum` with the next renewal."""
        if quorum != self._proposal:
            self._proposal = quorum
            self.on_proposal()

    def has_inherited_lease(self, attempt: str) -> bool:
        """Return whether a lease that an earlier leader has granted to `attempt` may still be valid."""
        return (
            self.now() < self._inherited_leases_end_s
            and attempt in self._inherited.attempts.values()
            and f"{_LEFT}{attempt}" not in self._names
        )

    def renew(self) -> Requests[bool]:
        """Append an entry with the proposed quorum. Return False if another process has taken over."""
        began_s = self.now()
        entry = replace(self._entry, number=self._entry.number + 1, quorum=self._proposal)
        is_latest = yield StoreRequest("create", (_object_name(entry.number), entry.encode()))
        if is_latest:  # old entries are deleted, so a write that was delayed for long can succeed too
            self._names = yield StoreRequest("names", (FOLDER,))
            is_latest = max(_numbers(self._names), default=0) <= entry.number
        if not is_latest:
            self._has_ended = True
            return False
        self._entry = entry
        self._renewed_at_s = began_s
        self._appended.append((self.now(), entry.number))
        while self.now() - self._appended[0][0] > entry.timeout_s:
            self._oldest_needed = self._appended.popleft()[1]
        return True

    def resign(self) -> Requests[None]:
        """End the term, so that another process can take over at once."""
        if not self._has_ended:
            self._has_ended = True
            entry = replace(self._entry, number=self._entry.number + 1, leader="")
            yield StoreRequest("create", (_object_name(entry.number), entry.encode()))

    def obsolete_objects(self) -> list[str]:
        """Return the objects of the log that may be deleted.

        An entry stays until its successor is one timeout old, so that even a listing that lags shows a later entry.
        """
        needed = {f"{_LEFT}{attempt}" for attempt in self.quorum.attempts.values()}
        return [
            f"{FOLDER}/{name}"
            for name in self._names
            if (int(name) < self._oldest_needed if name.isdigit() else name not in needed)
        ]


def _numbers(names: list[str]) -> list[int]:
    return [int(name) for name in names if name.isdigit()]


def _object_name(number: int) -> str:
    return f"{FOLDER}/{number:08d}"
