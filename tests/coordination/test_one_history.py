"""Real gateways and coordinators let at most one group commit. `tests/simulation/` explores the rules in depth."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from moe_fragment.coordination import Coordinator, FleetError, LeaderElection, Member
from moe_fragment.coordination.election_log import FOLDER, Entry, Leadership, read_latest, run_requests
from moe_fragment.coordination.lease import Lease
from moe_fragment.coordination.object_store import StoreClient, StoreError
from moe_fragment.coordination.object_store.outage_clock import OutageClock
from moe_fragment.coordination.quorum_chain import QuorumRecord
from moe_fragment.coordination.run_end import ask_store
from moe_fragment.coordination.secret import fleet_secret
from tests.coordination.gateways import NAMES, at_once, member
from tests.coordination.test_coordinator import rendezvous, shut_down
from tests.coordination.test_object_store import gateway
from tests.fleet.commands import until
from tests.patience import scale_timeout


def test_outage_lasts_until_the_failed_request_succeeds() -> None:
    now_s = 0.0
    clock = OutageClock(lambda: now_s)
    clock.record_failure("write", began_s=0.0)
    now_s = 10.0
    clock.record_end("read")
    now_s = 25.0
    assert (clock.now(), clock.longest_failure_s) == (0.0, 25.0)
    clock.record_end("write")
    now_s = 26.0
    assert (clock.now(), clock.longest_failure_s) == (1.0, 0.0)


def test_lease_counts_from_the_sending_of_a_heartbeat_and_only_the_coordinator_revives_it() -> None:
    now_s = 0.0
    lease = Lease(lambda: now_s)
    lease.begin_connection(5.0)
    lease.record_heartbeat()
    now_s = 4.0
    lease.acknowledge_heartbeat()
    assert lease.is_valid
    now_s = 5.0
    lease.record_no_coordinator(now_s)
    assert not lease.is_valid


def test_leader_whose_write_was_delayed_past_the_deletion_of_its_number_is_not_renewed(
    tmp_path: Path,
) -> None:
    client = StoreClient(str(tmp_path), "secret")
    now_s = 0.0
    stale = Leadership(Entry(), "stale", 10.0, lambda: now_s)
    assert run_requests(client, stale.renew())
    current = Leadership(run_requests(client, read_latest()), "current", 10.0, lambda: now_s)
    for _ in range(100):
        now_s += 2.5
        assert run_requests(client, current.renew())
        client.remove(current.obsolete_objects())
    assert len(client.names(FOLDER)) == 6, "the log does not grow"
    stale.propose(QuorumRecord(1, {"ada": "1"}))
    assert not run_requests(client, stale.renew())
    assert stale.quorum == QuorumRecord()
    assert run_requests(client, read_latest()).leader == "current"


@pytest.mark.parametrize("content", [b"0123456789abcdef", b""], ids=["crashed", "resigned"])
def test_leader_object_of_an_earlier_release_is_read(tmp_path: Path, content: bytes) -> None:
    client = StoreClient(str(tmp_path), "secret")
    client.write(f"{FOLDER}/00000003", content)
    assert run_requests(client, read_latest()) == Entry(3, content.decode())


def test_store_tells_an_absent_cluster_that_the_run_has_finished_until_a_fleet_starts(tmp_path: Path) -> None:
    address = str(tmp_path)
    question = {"has_finished": "settings", "cluster": "bob"}
    assert ask_store(address, question) is None
    ask_store(address, {"finished": "settings", "step": 40, "absent": ["bob"]})
    assert ask_store(address, question) == 40
    assert ask_store(address, {**question, "has_finished": "more steps"}) is None
    leadership = Leadership(Entry(), "leader", 10.0, time.monotonic)
    leadership.propose(QuorumRecord(1, {"ada": "1"}))
    run_requests(StoreClient(address, fleet_secret()), leadership.renew())
    assert ask_store(address, question) is None


class ReadOnly:
    """Wraps a store, and denies its writes."""

    def __init__(self, store: Any) -> None:
        self.names = store.names
        self.read = store.read

    def __getattr__(self, name: str) -> Any:
        raise StoreError("access is denied")


@contextlib.contextmanager
def denied_writes(election: LeaderElection) -> Iterator[None]:
    store = election._client._store
    election._client._store = ReadOnly(store)
    try:
        yield
    finally:
        election._client._store = store


@pytest.mark.slow
def test_leader_that_cannot_write_neither_commits_nor_drops_its_peer(tmp_path: Path) -> None:
    heartbeat_s = scale_timeout(1.0)
    ada_election, ada = gateway(str(tmp_path), "ada", heartbeat_s)
    bob_election, bob = gateway(str(tmp_path), "bob", heartbeat_s)
    at_once(lambda: rendezvous(ada, 1), lambda: rendezvous(bob, 1))
    ada.wait_for_lease(scale_timeout(30.0))
    with denied_writes(ada_election):
        assert [*rendezvous(bob, 2, 60.0, least=1).reports] == ["bob"]
        bob.wait_for_lease(scale_timeout(30.0))
        assert not ada.may_commit
    with pytest.raises(FleetError, match="the fleet has continued without cluster ada"):
        rendezvous(ada, 2, 60.0, least=1)
    for election, client in ((ada_election, ada), (bob_election, bob)):
        client.leave()
        election.close()


def cut_off(client: Member, patch: pytest.MonkeyPatch) -> None:
    """Drop the connection of a gateway, and let its further tries time out, until `patch` is undone."""

    def time_out(_: float) -> None:
        raise TimeoutError("timed out")

    patch.setattr(client._transport, "connect", time_out)
    client._channel.hang_up()


@pytest.mark.slow
def test_restarted_coordinator_does_not_continue_from_the_dropped_side() -> None:
    heartbeat_s = scale_timeout(1.0)
    first = Coordinator(2, heartbeat_timeout_s=heartbeat_s)
    ada, bob = (member(first, name, heartbeat_timeout_s=heartbeat_s) for name in NAMES[:2])
    at_once(lambda: rendezvous(ada, 1), lambda: rendezvous(bob, 1))
    with pytest.MonkeyPatch.context() as ada_link:
        with pytest.MonkeyPatch.context() as bob_link:
            cut_off(bob, bob_link)
            assert [*rendezvous(ada, 2, least=1).reports] == ["ada"]
            cut_off(ada, ada_link)
            until(lambda: not (ada.may_commit or bob._lease.is_valid), 30.0, lambda: "a lease has not ended")
            first.close()
            port = int(first.address.rpartition(":")[2])
            second = Coordinator(2, port=port, heartbeat_timeout_s=heartbeat_s)
        with pytest.raises(FleetError, match="cluster ada did not reach the rendezvous"):
            rendezvous(bob, 2, 4.0, least=1)
    ada.wait_for_lease(scale_timeout(30.0))
    with pytest.raises(FleetError, match="the fleet has continued without cluster bob"):
        rendezvous(bob, 2, least=1)
    shut_down(second, ada, bob)


@pytest.mark.slow
def test_cluster_that_was_dropped_while_cut_off_stops_waiting_for_its_peers() -> None:
    """In a bucket, the objects that closed its links have been deleted with its inbox."""
    heartbeat_s = scale_timeout(1.0)
    coordinator = Coordinator(2, heartbeat_timeout_s=heartbeat_s)
    losses = []
    ada = member(coordinator, "ada", heartbeat_timeout_s=heartbeat_s)
    bob = member(coordinator, "bob", heartbeat_timeout_s=heartbeat_s, gone=lambda *loss: losses.append(loss))
    at_once(lambda: rendezvous(ada, 1), lambda: rendezvous(bob, 1))
    with pytest.MonkeyPatch.context() as link:
        cut_off(bob, link)
        assert [*rendezvous(ada, 2, least=1).reports] == ["ada"]
    until(lambda: losses, 30.0, lambda: "its links were not aborted")
    shut_down(coordinator, ada, bob)
    assert losses == [("bob", "the fleet has continued without cluster bob")]


@pytest.mark.slow
def test_survivor_keeps_its_lease_while_the_coordinator_is_known_to_be_down() -> None:
    heartbeat_s = scale_timeout(2.0)
    coordinator = Coordinator(2, heartbeat_timeout_s=heartbeat_s)
    ada, bob = (member(coordinator, name, heartbeat_timeout_s=heartbeat_s) for name in NAMES[:2])
    at_once(lambda: rendezvous(ada, 1), lambda: rendezvous(bob, 1))
    bob.leave()
    rendezvous(ada, 2, least=1)
    ada.wait_for_lease(scale_timeout(30.0))
    coordinator.close()
    time.sleep(1.5 * heartbeat_s)
    assert ada.may_commit
    ada.leave()
