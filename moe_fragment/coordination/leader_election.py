"""Leader election for fleets that communicate through an object store and have no coordinator address.

One of the fleet's processes hosts the coordinator. `election_log.py` holds the protocol, and this module runs it
against the store. A leader that was replaced may keep running for a while, but it can decide nothing any more.
"""

from __future__ import annotations

import contextlib
import logging
import math
import socket
import threading
import time
from collections.abc import Callable, Iterator

from moe_fragment._attribute_alias import Alias
from moe_fragment.coordination import election_log
from moe_fragment.coordination.connect import is_fleet_training
from moe_fragment.coordination.coordinator import Coordinator
from moe_fragment.coordination.election_log import (
    RENEWALS_PER_TIMEOUT,
    Entry,
    Leadership,
    LeaderWatch,
    give_up_lease,
    read_latest,
    run_requests,
)
from moe_fragment.coordination.errors import FleetConfigError
from moe_fragment.coordination.lease import lease_clock
from moe_fragment.coordination.object_store import StoreClient, StoreEndpoint, StoreError
from moe_fragment.coordination.object_store.client import REFUSAL_TIMEOUT_S
from moe_fragment.coordination.object_store.endpoint import FOLDER
from moe_fragment.coordination.protocol import FleetError
from moe_fragment.coordination.secret import AuthenticationError, fleet_secret
from moe_fragment.schema import ConfigError

log = logging.getLogger(__name__)

_QUERY_TIMEOUT_S = 15.0
"""The timeout for asking the leader whether the fleet is training."""
_STORE_TIMEOUT_S = 60.0
"""The timeout for store operations during shutdown and the preflight check."""
_RETRY_S = 0.1
_POLLS_BEFORE_TAKEOVER = 20
"""How many times per heartbeat timeout a process reads the log once the leader is overdue."""


class LeaderElection:
    """Connects this process to the fleet's coordinator through an object store.

    The fleet's processes elect a leader, which runs the coordinator. If there is no leader, this process tries to
    become the leader.

    Args:
        address: the fleet's folder in the store.
        clusters: the number of clusters in the fleet, or 0 for an observer that never becomes leader.
        heartbeat_timeout_s: how long a process may be silent before it is considered lost.
        refusal_timeout_s: how long the store may refuse a request before this transport fails.
        startup_timeout_s: how long an outage may last before this transport fails, until `finish_startup` is called.
            By default, an observer waits for 15 s, and any other process without a limit.

    Raises:
        FleetError: the store cannot be used.
    """

    detects_exit = False

    def __init__(
        self,
        address: str,
        *,
        clusters: int,
        heartbeat_timeout_s: float,
        refusal_timeout_s: float = REFUSAL_TIMEOUT_S,
        startup_timeout_s: float | None = None,
    ) -> None:
        self.address, self.answer_s = address, heartbeat_timeout_s
        self._clusters = clusters
        if startup_timeout_s is None:
            startup_timeout_s = math.inf if clusters else _QUERY_TIMEOUT_S
        try:
            self._client = StoreClient(
                address, fleet_secret(), refusal_timeout_s, outage_timeout_s=startup_timeout_s
            )
            if clusters:  # this host's credentials may differ from those that the launcher checked
                self._client.check_access()
            else:
                self._client.names(election_log.FOLDER)
        except (StoreError, ConnectionError) as error:
            raise FleetError(f"fabric.object_store: {error}") from None
        self.endpoint = StoreEndpoint(self._client, heartbeat_timeout_s)
        self._watch = LeaderWatch(heartbeat_timeout_s, self._client.now)
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self._hosted: _HostedCoordinator | None = None
        if clusters:
            threading.Thread(target=self._follow_log, name="follow", daemon=True).start()

    @property
    def failure(self) -> str:
        """The error that made this process give up on the object store, or an empty string.

        The process stops retrying when the store has denied its requests for too long, or is unavailable at startup.
        """
        return self._client.failure

    def finish_startup(self) -> None:
        """Retry requests throughout any later outage. The fleet's timeouts limit the waits of a member."""
        self._client.outage_timeout_s = math.inf

    def now(self) -> float:
        """Return the time in seconds on the monotonic clock used for heartbeat timeouts.

        The clock pauses while the object store is unreachable. Heartbeats travel through the store, so an outage would
        otherwise make healthy processes look dead.
        """
        return self._client.now()

    def connect(self, timeout_s: float) -> socket.socket:
        """Connect to the current leader. If no leader is alive, try to become the leader first.

        Raises:
            ConnectionError: there is no leader, and this process cannot become one.
            FleetError: the fleet uses a different secret.
        """
        while True:
            if self._hosted is not None and self._hosted.is_leader:
                ours, theirs = socket.socketpair()
                self._hosted.coordinator.serve_connection(theirs)
                break
            latest = self._read_latest()
            if self._watch.has_leader(latest):
                if self._watch.is_overdue(latest):
                    self._closed.wait(self.answer_s / _POLLS_BEFORE_TAKEOVER)
                    raise ConnectionError("the process that hosts the coordinator has stopped writing")
                ours = self.endpoint.connect(latest.leader)
                break
            if not self._clusters:
                raise ConnectionError("no running cluster was found in the object store")
            if not self._claim(latest):
                time.sleep(_RETRY_S)  # the winner's entry may not be listed yet
        ours.settimeout(min(timeout_s, self.answer_s))
        return ours

    def _follow_log(self) -> None:
        with contextlib.suppress(ConnectionError):  # this process has given up on the store
            while not self._closed.wait(self.answer_s / 2):
                if self._hosted is None or not self._hosted.is_leader:
                    run_requests(self._client, self._watch.poll())

    def take_leadership(self) -> None:
        """Become the leader, replacing the current one if there is one."""
        while not self._claim(self._read_latest(), is_forced=True):
            time.sleep(_RETRY_S)

    def _claim(self, latest: Entry, *, is_forced: bool = False) -> bool:
        """Try to become the leader with the entry after `latest`. Return False if another process has appended it."""
        with self._lock:
            if self._closed.is_set():
                raise ConnectionError(
                    "this process is already shutting down, so it will not host the coordinator; no action is needed"
                )
            with contextlib.ExitStack() as on_defeat:
                endpoint = StoreEndpoint(self._client, self.answer_s)
                on_defeat.callback(endpoint.close, 0.0)
                leadership = Leadership(
                    latest, endpoint.address, self.answer_s, lease_clock, is_forced=is_forced
                )
                if not run_requests(self._client, leadership.renew()):
                    return False
                on_defeat.pop_all()
            self._hosted = _HostedCoordinator(
                self._client, endpoint, leadership, self._clusters, self.answer_s
            )
        return True

    @property
    def has_leader(self) -> bool:
        """Whether the store lists a leader. A leader that crashed is still listed."""
        return bool(self._read_latest().leader)

    def stop(self) -> None:
        """Tell the fleet to save and exit, if this process is the leader."""
        if self._hosted is not None:
            self._hosted.coordinator.stop()

    def _read_latest(self) -> Entry:
        try:
            return run_requests(self._client, read_latest())
        except AuthenticationError as error:
            raise FleetConfigError(
                f"cannot verify the file that names the coordinator: {error}. If an earlier run left that "
                "file in the object store, delete it"
            ) from None

    def close(self, attempt: str = "") -> None:
        """Flush outgoing messages to the store, and step down if this process is the leader.

        `attempt` names the attempt of a cluster that has left the fleet, and whose lease the next start can ignore.
        """
        with self._lock:
            self._closed.set()
        with _closing(self._client), contextlib.suppress(ConnectionError):  # the store is unreachable
            try:
                self.endpoint.close(_STORE_TIMEOUT_S)
                if attempt:
                    run_requests(self._client, give_up_lease(attempt))
            finally:
                if self._hosted is not None:
                    self._hosted.close()

    call = Alias("connect")
    take = Alias("take_leadership")
    is_taken = Alias("has_leader")
    office = Alias("endpoint")
    shows_ends = Alias("detects_exit")


@contextlib.contextmanager
def _closing(client: StoreClient) -> Iterator[StoreClient]:
    """Context manager that closes an object-store client on exit.

    A timer closes the client early after `_STORE_TIMEOUT_S` seconds. This stops a failing request from being retried
    any longer.
    """
    timer = threading.Timer(_STORE_TIMEOUT_S, client.close)
    timer.start()
    try:
        yield client
    finally:
        timer.cancel()
        client.close()


def check_store(
    address: str, timeout_s: float = _STORE_TIMEOUT_S, report: Callable[[str], object] = log.warning
) -> None:
    """Check before launch that the object-store folder at `address` can carry a fleet's messages.

    An outage is waited out for `timeout_s`, with progress messages to `report`.

    Raises:
        ConfigError: the store does not exist, denies access, or lacks atomic create-if-absent.
        FleetError: the store is unavailable. A later attempt may succeed.
    """
    try:
        StoreClient(address, fleet_secret(), outage_timeout_s=timeout_s, report=report).check_access()
    except StoreError as error:
        raise ConfigError(f"fabric.object_store: {error}") from None
    except ConnectionError as error:
        raise FleetError(
            f"fabric.object_store: {error}; check the address and this host's network, or try again later"
        ) from None


def clear_store(address: str) -> None:
    """Delete a fleet's folder from the object store. All of the fleet's processes must have exited."""
    try:
        with _closing(StoreClient(address, "")) as client:
            client.clear("")
    except (StoreError, ConnectionError) as error:
        log.warning("could not delete the run's messages (%s); delete %s yourself", error, address)


def is_fleet_training_in_store(
    address: str, heartbeat_timeout_s: float, started_before: float = math.inf
) -> bool:
    """Return whether a running fleet uses the object-store folder at `address`, so that a cluster can rejoin it.

    `started_before` is as for `is_fleet_training`.
    Raises `FleetError` if the store or the fleet's coordinator does not respond.
    """
    election = LeaderElection(address, clusters=0, heartbeat_timeout_s=heartbeat_timeout_s)
    try:
        return election.has_leader and is_fleet_training(election, _QUERY_TIMEOUT_S, started_before)
    except ConnectionError as error:
        raise FleetError(f"fabric.object_store: {error}") from None
    finally:
        election.close()


class _HostedCoordinator:
    """Runs the fleet's coordinator in the process that has won an election, until another process takes over."""

    def __init__(
        self,
        client: StoreClient,
        endpoint: StoreEndpoint,
        leadership: Leadership,
        clusters: int,
        heartbeat_s: float,
    ) -> None:
        self._client = client
        self._endpoint = endpoint
        self._leadership = leadership
        self._heartbeat_s = heartbeat_s
        self._ended = threading.Event()
        self._wakeup = threading.Event()
        leadership.on_proposal = self._wakeup.set
        self.coordinator = Coordinator(
            clusters, heartbeat_timeout_s=heartbeat_s, office=endpoint, now=client.now, log=leadership
        )
        self._orphans: dict[str, float] = {}
        """The inbox folders that belong to no connected process, and when each was first seen."""
        self._leader_thread = threading.Thread(target=self._lead, name="lead", daemon=True)
        self._leader_thread.start()
        threading.Thread(target=self._clean_up, name="clean up", daemon=True).start()

    @property
    def is_leader(self) -> bool:
        """Whether this process has neither resigned nor learned that it was replaced."""
        return not self._ended.is_set()

    def _lead(self) -> None:
        """Append to the log until the term ends, and then shut down the coordinator."""
        leadership = self._leadership
        with contextlib.suppress(ConnectionError):  # this process has given up on the store
            while self.is_leader:
                self._wakeup.clear()
                wait_s = leadership.renewal_wait_s(self._client.longest_failure_s)
                if wait_s > 0 and self.is_leader:
                    self._wakeup.wait(wait_s)
                elif self.is_leader and not run_requests(self._client, leadership.renew()):
                    break
            run_requests(self._client, leadership.resign())
        self._ended.set()
        self.coordinator.close()
        with contextlib.suppress(ConnectionError):
            self._endpoint.close(_STORE_TIMEOUT_S)

    def _clean_up(self) -> None:
        """Delete old entries and messages. This has its own thread, because a denied deletion is retried for long."""
        with contextlib.suppress(ConnectionError):  # this process is leaving the fleet
            while not self._ended.wait(self._heartbeat_s / RENEWALS_PER_TIMEOUT):
                self._client.remove(self._leadership.obsolete_objects())
                self._delete_orphans()

    def _delete_orphans(self) -> None:
        """Delete the message folders that exited processes left in the object store.

        A folder is deleted only after its owner has been disconnected for a grace period. This gives new processes time
        to connect to the coordinator. A leader whose renewal is late deletes nothing: its members may have moved to a
        successor, and a deleted message would block its connection.
        """
        orphans = [name for name in self._client.names(FOLDER) if not self._is_connected(name)]
        now_s = self._client.now()
        self._orphans = {name: self._orphans.get(name, now_s) for name in orphans}
        for name, since_s in self._orphans.items():
            # Deleting the previous folder may have taken long, so both conditions are checked for each.
            is_in_term = self._leadership.now() <= self._leadership.granting_until_s
            if now_s - since_s > 2 * self._heartbeat_s and is_in_term and not self._is_connected(name):
                self._client.clear(f"{FOLDER}/{name}")

    def _is_connected(self, address: str) -> bool:
        return address == self._endpoint.address or address in self.coordinator.addresses

    def close(self) -> None:
        """Record in the object store that this process is no longer the leader, and shut down its coordinator."""
        self._ended.set()
        self._wakeup.set()
        self._leader_thread.join()
