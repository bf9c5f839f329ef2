"""Who coordinates a fleet that meets in a store, where nobody has an address that all know.

The processes themselves do, one at a time. Whoever finds no coordinator takes the lead, by creating an object with the
next number, which of several that try one can. The object says where it is reached. When it ends it says so there; when
it has died, whoever misses it takes the next number, and tells it what it has to know, as always when a coordinator is
new.

Two may lead for a moment, if the store was slow: the one with the lower number hangs up when it sees the other.
"""

from __future__ import annotations

import contextlib
import secrets
import socket
import threading
import time

from moe_fragment.coordination.connect import fleet_trains
from moe_fragment.coordination.coordinator import Coordinator
from moe_fragment.coordination.object_store import Depot, Office, StoreError
from moe_fragment.coordination.object_store.endpoint import FOLDER
from moe_fragment.coordination.protocol import FleetError
from moe_fragment.coordination.secret import StrangerError, fleet_secret
from moe_fragment.schema import ConfigError

_LEADS = "lead"
"""Folder of the numbered objects."""
_KEPT = 2
"""Objects there that are not removed: a late reader must not take a number that was taken."""
_SILENCE = 1.5
"""Heartbeat time-outs after which a coordinator that was called and does not answer is dead. Members miss it sooner,
and have to be the first: one that comes anew does not know what a new coordinator has to be told."""
_LOOKS = 4
"""How often a coordinator looks within a heartbeat time-out whether another one leads."""
_ASK_S = 15.0
"""Longest wait for an answer that nobody needs."""
_LEAVE_S = 60.0
"""Longest wait for the store at the end, and before anything is started."""


class Lead:
    """A process's way to the coordinator, which may be in this process; see `Way`.

    Args:
        address: of the fleet's folder in the store.
        clusters: how many the fleet has; 0 for a process that only asks, and never leads.
        heartbeat_timeout_s: silence after which a process is gone.

    Raises:
        FleetError: the store cannot be used.
    """

    shows_ends = False

    def __init__(self, address: str, *, clusters: int, heartbeat_timeout_s: float) -> None:
        self.address, self.answer_s = address, heartbeat_timeout_s
        self._clusters = clusters
        try:
            self._depot = Depot(address, fleet_secret())
            self._depot.names(_LEADS)
        except StoreError as error:
            raise FleetError(f"fabric.through: {error}") from None
        self.office = Office(self._depot, heartbeat_timeout_s)
        self._called_at_s: dict[int, float] = {}
        self._lock = threading.Lock()
        self._closed = False
        self._hosted: _Hosted | None = None

    def now(self) -> float:
        """Seconds in which the store has answered."""
        return self._depot.now()

    def call(self, timeout_s: float) -> socket.socket:
        """A connection to whoever leads now, which may be this process from now on.

        Raises:
            ConnectionError: nobody does, and this process does not either.
            FleetError: the fleet has another secret.
        """
        while True:
            number, leader = self._newest()
            if self._hosted is not None and self._hosted.number == number and leader:
                ours, theirs = socket.socketpair()
                self._hosted.coordinator.take(theirs)
                break
            silent_s = self.now() - self._called_at_s.setdefault(number, self.now())
            if leader and silent_s <= _SILENCE * self.answer_s:
                ours = self.office.call(leader)
                break
            if not self._clusters:
                raise ConnectionError("no cluster is there")
            self._take(number + 1)
        ours.settimeout(min(timeout_s, self.answer_s))
        return ours

    def take(self) -> None:
        """Be the coordinator from now on, whoever was."""
        while not self._take(self._newest()[0] + 1):
            pass

    def _take(self, number: int) -> bool:
        """Be the coordinator, unless another process has taken the number."""
        with self._lock:
            if self._closed:
                raise ConnectionError("the process leaves the fleet")
            hosted = _Hosted(self._depot, number, self._clusters, self.answer_s)
            if hosted.is_taken:
                self._hosted = hosted
        return hosted.is_taken

    @property
    def is_taken(self) -> bool:
        """Whether anybody leads, as far as the store says: who has died has not said so."""
        return bool(self._newest()[1])

    def stop(self) -> None:
        """Have the fleet end, if this process leads it."""
        if self._hosted is not None:
            self._hosted.coordinator.stop()

    def _newest(self) -> tuple[int, str]:
        """The last number that was taken, and where its process is; nowhere if that has ended."""
        found = self._depot.names(_LEADS)
        if not found:
            return 0, ""
        try:
            leader = self._depot.read(f"{_LEADS}/{found[-1]}")
        except StrangerError as error:
            raise FleetError(f"{error}; if it is left of an earlier run, remove it") from None
        if leader is None:
            raise ConnectionError("the store does not show yet who leads")
        return int(found[-1]), leader.decode()

    def close(self) -> None:
        """Leave, when all that was said is in the store."""
        with self._lock:
            self._closed = True
        patience = threading.Timer(_LEAVE_S, self._depot.close)
        patience.start()
        with contextlib.suppress(ConnectionError):  # the store does not answer
            self.office.close(_LEAVE_S)
            if self._hosted is not None:
                self._hosted.close()
        patience.cancel()
        self._depot.close()


def check_store(address: str) -> None:
    """Refuse a store that cannot carry a fleet, before anything is started.

    Args:
        address: of the fleet's folder.

    Raises:
        ConfigError: it cannot be used, does not answer, or lets two processes create the same object.
    """
    folder = f"try-{secrets.token_hex(8)}"
    try:
        depot = Depot(address, fleet_secret())
        patience = threading.Timer(_LEAVE_S, depot.close)
        patience.start()
        try:
            sound = depot.create(f"{folder}/it", b"one") and not depot.create(f"{folder}/it", b"other")
            depot.clear(folder)
        finally:
            patience.cancel()
    except (StoreError, ConnectionError) as error:
        raise ConfigError(f"fabric.through: {error}") from None
    if not sound:
        raise ConfigError(
            f"fabric.through: {address} lets two processes create the same object (it ignores If-None-Match), so that "
            f"two clusters could both take the lead; use another store"
        )


def clear_store(address: str) -> None:
    """Remove all that a fleet has in a store; nobody of it may be left."""
    Depot(address, "").clear("")


def store_trains(address: str, heartbeat_timeout_s: float) -> bool:
    """Whether clusters train there now, which another one could come back to.

    Raises:
        FleetError: whoever leads them does not answer.
    """
    lead = Lead(address, clusters=0, heartbeat_timeout_s=heartbeat_timeout_s)
    try:
        return lead.is_taken and fleet_trains(lead, _ASK_S)
    finally:
        lead.close()


class _Hosted:
    """A coordinator in this process, as long as nobody else leads."""

    def __init__(self, depot: Depot, number: int, clusters: int, heartbeat_s: float) -> None:
        self.number, self._depot, self._heartbeat_s = number, depot, heartbeat_s
        self._name = f"{_LEADS}/{number:08d}"
        self._office = Office(depot, heartbeat_s)
        self._ended = threading.Event()
        self.is_taken = depot.create(self._name, self._office.address.encode())
        """Whether the number is this process's."""
        if not self.is_taken:
            self._office.close(0.0)
            return
        self.coordinator = Coordinator(
            clusters, heartbeat_timeout_s=heartbeat_s, office=self._office, now=depot.now
        )
        self._strange: dict[str, float] = {}
        """Folders of processes that are not here, and since when."""
        threading.Thread(target=self._look, name="lead", daemon=True).start()

    def _look(self) -> None:
        """Give way to whoever leads now; until then remove what nobody will read any more."""
        with contextlib.suppress(ConnectionError):  # the process leaves the fleet
            while not self._ended.wait(self._heartbeat_s / _LOOKS):
                numbers = self._depot.names(_LEADS)
                if numbers and int(numbers[-1]) > self.number:
                    self.coordinator.close()
                    self._office.close(self._heartbeat_s)
                    return
                self._depot.remove([f"{_LEADS}/{name}" for name in numbers[:-_KEPT]])
                self._tidy()

    def _tidy(self) -> None:
        """Remove what was written for processes that have ended; one that has just come is not known yet."""
        here = {*self.coordinator.doors, self._office.address}
        now_s = time.monotonic()
        strange = [name for name in self._depot.names(FOLDER) if name not in here]
        self._strange = {name: self._strange.get(name, now_s) for name in strange}
        for name, since_s in self._strange.items():
            if now_s - since_s > 2 * self._heartbeat_s:
                self._depot.clear(f"{FOLDER}/{name}")

    def close(self) -> None:
        """Say that nobody leads, and hang up."""
        self._ended.set()
        self._depot.write(self._name, b"")
        self.coordinator.close()
        self._office.close(_LEAVE_S)
