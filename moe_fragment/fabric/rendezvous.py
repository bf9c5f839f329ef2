"""Rendezvous: the clusters agree through the coordinator on the current members (the quorum) and open new links.

This happens at startup, after a failed step, and when a cluster is lost or wants to join.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any, TypeVar

import torch.distributed as dist

from moe_fragment.coordination import FleetError, Quorum
from moe_fragment.fabric.async_messages import Mailbox
from moe_fragment.fabric.byte_meter import ByteMeter
from moe_fragment.fabric.emulation import LinkEmulator
from moe_fragment.fabric.intra_cluster import ClusterGroup
from moe_fragment.fabric.lanes import Lane
from moe_fragment.fabric.listener import PeerUnreachableError
from moe_fragment.fabric.membership import BACKUP, MAIN, REPLICA, SIDE, Membership, backup_partners
from moe_fragment.fabric.rails import ExchangeError, Rail
from moe_fragment.fabric.transfer import Transfer
from moe_fragment.launch.interruption import announce_interruption

log = logging.getLogger(__name__)

_ADMISSION_TIMEOUT_S = 7 * 24 * 3600.0
"""How long a joining cluster waits for admission: a week, because some sync strategies rendezvous only rarely."""
T = TypeVar("T")


class RendezvousClient(ClusterGroup):
    """The base class of `Fabric` that tracks which clusters are in the fleet and reconnects them after a change."""

    def __init__(
        self,
        *,
        cluster: int,
        names: tuple[str, ...],
        lane: Lane,
        control: dist.ProcessGroup | None,
        meter: ByteMeter,
        join_timeout_s: float,
        quorum_timeout_s: float,
        min_clusters: int | None,
    ) -> None:
        super().__init__(control)
        self.cluster = cluster
        self.names = names
        self.lane = lane
        self.meter = meter
        self._join_timeout_s, self._quorum_timeout_s = join_timeout_s, quorum_timeout_s
        self._min_clusters = min_clusters
        self.failure: ExchangeError | None = None
        self._rail: Rail | None = None
        self._side: Rail | None = None
        self.on_backup_links: Callable[[Mailbox, Sequence[int]], None] | None = None
        """A callback that receives a new `Mailbox` and the indices of the clusters to exchange expert backups with.
        It is called after each rendezvous.
        """
        self.on_replica_links: Callable[[Mailbox], None] | None = None
        """Called on gateways after each rendezvous with a new mailbox for the updates of frozen replicas."""
        self.background_emulator: LinkEmulator | None = None
        self._replica_mailbox: Mailbox | None = None
        self._keeps_failure = False
        """Whether `update_membership` has run since the last `begin_step`, which must not forget its link failure."""
        self._member: Membership | None = None
        self.present: tuple[int, ...] = self.all_clusters
        """The indices of the clusters in the current quorum, in ascending order."""
        self.catching_up: tuple[int, ...] = ()
        """The rejoined clusters that are still receiving the trunk weights. They run experts but train on no data."""
        self.lost_clusters: dict[str, str] = {}
        """The clusters removed at the last rendezvous, each with the reason."""
        self.is_late_joiner = False
        """Whether the fleet was already training when this cluster connected. Identical on all its ranks."""
        self.failed_over: tuple[str, ...] = ()
        """The names of the clusters whose experts have been taken over by other clusters."""
        self.sequence_times_s: tuple[float, ...] = ()
        """Each cluster's compute time per sequence from the last complete commit vote. Cleared when a cluster joins."""
        self._joiner_waiting = False
        """Whether a cluster is waiting to join. Identical on all ranks in the quorum."""
        self._rendezvous_due = True
        """Whether a rendezvous must precede the next exchange. Identical on all ranks of this cluster."""
        self._step = 0
        self._quorum_id = self._vote_count = 0
        """The id of the latest quorum, and the number of commit votes started since that quorum formed."""
        self._mailbox: Mailbox | None = None
        self._async_quorum_id = -1
        """The quorum id at the last `begin_async` call, used to detect a later rendezvous."""
        self._lost = False
        """Whether the current step is certain to fail on all clusters."""
        self._link_setup_failed = False
        """Whether link setup failed after the last rendezvous."""
        self._unreachable: list[str] = []
        """The clusters that could not be reached since the last rendezvous."""
        self._last_vote: dict[str, Any] | None = None
        """The last complete vote result, kept for peers whose vote was interrupted."""
        self._votes_before_step = 0
        """The value of `_vote_count` at the start of the current step or commit scope."""
        self._pending_quorum: tuple[tuple[int, ...], dict[str, str]] | None = None
        """The (members, lost clusters) of a new quorum that has not taken effect yet.
        After an interrupted commit vote, this cluster keeps the old membership until it has caught up with its peers.
        """
        self._votes_to_skip = 0
        """The number of upcoming commit votes that must return `FAILED` without communicating.
        Peers that were ahead have already failed these votes, and all clusters must see the same results.
        """
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="fabric")
        self._in_flight: Future[None] | None = None
        """The receive phase of the latest token transfer. Accessed only from `_thread`."""
        self._failure_lock = threading.Lock()

    @property
    def clusters(self) -> int:
        """Number of clusters in the fleet."""
        return len(self.names)

    @property
    def all_clusters(self) -> tuple[int, ...]:
        """The indices of all clusters in the topology, including those that are lost or have not joined yet."""
        return tuple(range(self.clusters))

    @property
    def contributing(self) -> tuple[int, ...]:
        """The indices of the clusters that currently train on data.

        A cluster that has rejoined the fleet is excluded while it is still receiving the trunk weights.
        """
        return tuple(cluster for cluster in self.present if cluster not in self.catching_up)

    def filter_present(self, clusters: Sequence[int]) -> tuple[int, ...]:
        """Return those of the given cluster indices whose clusters are currently in the fleet."""
        return tuple(cluster for cluster in clusters if cluster in self.present)

    @property
    def is_gateway(self) -> bool:
        """Whether this rank communicates directly with other clusters."""
        return self._rail is not None

    def resume_at(self, step: int) -> None:
        """Do nothing. Kept for backward compatibility; every exchange carries its own step number."""

    def begin_step(self, step: int) -> None:
        """Start `step`, first reconnecting the clusters if communication has failed.

        Collective over all clusters currently in the fleet.

        Raises:
            FleetError: too few clusters remain, or the clusters are at different steps.
        """
        keeps_failure, self._keeps_failure, self._step = self._keeps_failure, False, step
        if self._votes_to_skip:
            return
        if self._rendezvous_due or not keeps_failure:
            self.failure, self._lost = None, False
        if self._rendezvous_due:
            self._rendezvous({"step": step})
        self._begin_exchanges()

    def update_membership(self, step: int) -> None:
        """Update `self.present` to list the clusters that will take part in `step`.

        If communication has failed, the clusters reconnect first. Collective over all clusters currently in the fleet.
        """
        self.begin_step(step)
        self._keeps_failure = True

    @property
    def has_waiting_joiner(self) -> bool:
        """Whether a cluster is waiting to join the fleet.

        The members learn of a waiting cluster when they vote on whether to apply a step.
        """
        return self._joiner_waiting

    def _begin_exchanges(self) -> None:
        self._apply_quorum()
        self._votes_before_step = self._vote_count
        if self._rail is not None:
            self._rail.begin_step(self._step)

    def _apply_quorum(self) -> None:
        """Update `present` and `lost_clusters` to the membership that the clusters last agreed on."""
        self._votes_to_skip = 0
        if self._pending_quorum is not None:
            (self.present, self.lost_clusters), self._pending_quorum = self._pending_quorum, None

    def rendezvous(self, step: int, *, apart: bool = False) -> tuple[int, tuple[int, ...]]:
        """Reconnect the clusters before `step` if one has failed or is waiting to join.

        Collective over all clusters currently in the fleet.

        Args:
            apart: whether training is asynchronous, so that clusters may be at different steps. If True, this method
                first checks for broken links and waiting clusters, since no per-step sync detects them. After a
                reconnection, `has_new_quorum` is true, and the caller must resume training with `begin_async`.

        Returns:
            (start step, cluster indices) for the clusters that just joined. These clusters have no training state yet.

        Raises:
            FleetError: too few clusters remain, or the clusters are at different steps in synchronous training.
        """
        if self._votes_to_skip:
            return step, ()
        self._apply_quorum()
        if apart and not self.has_new_quorum and self.cluster_min(int(self._is_membership_stable())) == 0:
            self._rendezvous_due = True
        if not (self._rendezvous_due or self._joiner_waiting) or self.clusters == 1:
            return step, ()
        self.failure, self._lost, self._step = None, False, step
        self._joiner_waiting = False
        reports = self._rendezvous({"step": step, **({"apart": True} if apart else {})}, welcomes=True)
        if newcomers := self._newcomers(reports):
            self.sequence_times_s = ()
        return _step_of(reports), newcomers

    def _is_membership_stable(self) -> bool:
        """Return whether all of this gateway's links are open and no cluster is waiting to join."""
        if self._rail is None or self._member is None:
            return True
        return self._rail.is_intact and not self._member.client.has_pending_joiner

    @property
    def has_new_quorum(self) -> bool:
        """Whether the clusters have reconnected during the current phase of asynchronous training.

        Each call to `begin_async` starts a new phase. Clusters may have joined or left in the reconnection.
        """
        return self._quorum_id != self._async_quorum_id

    @property
    def needs_rendezvous(self) -> bool:
        """Whether asynchronous training must set up its communication again by calling `begin_async`.

        This is true if the clusters need to reconnect, for example after a link failure. It stays true after they
        reconnect, until `begin_async` is called.
        """
        return self._rendezvous_due or self.has_new_quorum

    def begin_async(self, step: int) -> None:
        """Start a phase in which clusters train asynchronously, each at its own step.

        The clusters first agree on the fleet's members and open new links, unless they have just done so. Collective
        over all clusters currently in the fleet.

        Raises:
            FleetError: too few clusters remain.
        """
        self.failure, self._lost, self._step = None, False, 0
        if self._rendezvous_due or not self.has_new_quorum:
            self._rendezvous({"step": step, "apart": True})
        self._async_quorum_id = self._quorum_id
        self._begin_exchanges()

    def join(self) -> tuple[int, tuple[int, ...]]:
        """Wait until a running fleet admits this cluster, or raise FleetError. Collective over this cluster.

        Returns:
            The fleet's current step, and the indices of all newly admitted clusters, including this one.
        """
        reports = self._rendezvous({"joins": True})
        return _step_of(reports), self._newcomers(reports)

    def _newcomers(self, reports: Mapping[int, dict[str, Any]]) -> tuple[int, ...]:
        return tuple(cluster for cluster, report in reports.items() if "joins" in report)

    def _rendezvous(self, report: dict[str, Any], *, welcomes: bool = False) -> dict[int, dict[str, Any]]:
        """Agree with the other clusters on the fleet's members, and open new links.

        Each cluster submits a `report` of its state, and all reports are returned by cluster index. With `welcomes`,
        clusters that are waiting to join may be admitted.

        Clusters vote on whether to apply each training step. If a failure interrupts a vote, they use the reports to
        agree on the outcome. A report has these keys:

        * `step`: the cluster's current step. A cluster that asks to be admitted sets `joins` instead.
        * `undecided`: present if a vote was interrupted. True if that vote can be repeated.
        * `apart`: present in asynchronous training, where clusters may be at different steps.
        * `verdict`: the id of the last vote that the cluster started. Added by this method.
        * `decided`: the result of the last vote that the cluster completed. Added by this method.

        Raises:
            FleetError: too few clusters remain, or the clusters are at different steps.
        """
        with self.clock.waiting():
            return self._form_quorum(report, welcomes)

    def _form_quorum(self, report: dict[str, Any], welcomes: bool) -> dict[int, dict[str, Any]]:
        if self._rail is not None:
            self._rail.close()  # peers blocked on this cluster fail and join the rendezvous
        if "undecided" in report:
            self._abandon_side_links()
        for current in filter(None, (self._mailbox, self._replica_mailbox)):
            current.hang_up()
        result: list[Quorum] = []
        ranks = self.cluster_gather((self._unreachable, self._link_setup_failed))
        self._unreachable = sorted({name for missed, _ in ranks for name in missed})
        self._link_setup_failed = any(failed for _, failed in ranks)
        request = {**report, "verdict": [self._quorum_id, self._vote_count], "decided": self._last_vote}
        self.run_on_all_ranks(self._request_quorum, request, welcomes, result)
        quorum = self.cluster_broadcast(result[0] if result else None)
        if quorum is None:  # the fabric is not connected to a coordinator
            self._rendezvous_due = False
            return {}
        reports = {self.names.index(name): peer for name, peer in quorum.reports.items()}
        reports = dict(sorted(reports.items()))
        steps = {
            cluster: peer["step"]
            for cluster, peer in reports.items()
            if peer.keys().isdisjoint(("undecided", "apart", "joins"))
        }
        if len(set(steps.values())) > 1:
            details = " and ".join(
                f"{self.names[cluster]} has completed {step} steps" for cluster, step in steps.items()
            )
            raise FleetError(f"the clusters are not at the same step: {details}; restart all clusters")
        self._quorum_id, self._vote_count, self._rendezvous_due = quorum.number, 0, False
        self._pending_quorum, self._unreachable, self._link_setup_failed = (
            (tuple(reports), dict(quorum.gone)),
            [],
            False,
        )
        if "undecided" not in report:
            self._apply_quorum()
        if self._member is not None:
            try:
                links = self._member.connect(quorum)
                for rail, kind in ((self._rail, MAIN), (self._side, SIDE)):
                    if rail is not None:
                        rail.stage_links(links[kind])
                if BACKUP in links:
                    assert self.on_backup_links is not None
                    mailbox = Mailbox(links[BACKUP], meter=self.meter, channel="heal")
                    self.on_backup_links(mailbox, backup_partners(self.cluster, tuple(reports)))
                if self.on_replica_links is not None:
                    self._replica_mailbox = Mailbox(
                        links[REPLICA], meter=self.meter, emulator=self.background_emulator
                    )
                    self.on_replica_links(self._replica_mailbox)
            except PeerUnreachableError as error:  # the step fails like any other
                self._unreachable, self._link_setup_failed = (
                    [self.names[cluster] for cluster in error.peers],
                    True,
                )
                self._fail(ExchangeError(f"link setup failed after the rendezvous: {error}"))
        return reports

    def _abandon_side_links(self) -> None:
        """Close the side rail after an interrupted vote. A peer that completed the vote may be waiting there."""

    def _request_quorum(self, report: dict[str, Any], welcomes: bool, result: list[Quorum]) -> None:
        if self._member is None or self.lane.layout.rail:
            return
        joins = "joins" in report
        timeout_s = _ADMISSION_TIMEOUT_S if joins else self._quorum_timeout_s
        least = self._min_clusters or self.clusters
        result.append(
            self._member.client.rendezvous(
                report,
                timeout_s,
                joins=joins,
                welcomes=welcomes,
                least=least,
                misses=self._unreachable,
                gives_up=self._link_setup_failed,
            )
        )
        assert self._rail is not None
        time.sleep(self._rail.emulated_round_trip_s)

    @property
    def is_evicted(self) -> bool:
        """Whether the fleet has removed this cluster and continued without it. Always False on non-gateway ranks."""
        return self._member is not None and self._member.client.is_evicted

    def gather(self, key: str, value: Any, *, kept: bool = False, among: Sequence[str] = ()) -> list[Any]:
        """All-gather one JSON-serializable value per cluster through the coordinator.

        Each cluster contributes the `value` of its local rank 0.

        Args:
            key: a unique name for this exchange.
            kept: store the result on the coordinator. Late or restarted clusters then receive the original values.
            among: the names of the participating clusters, in the order of the result. All their ranks must call this
                method. Defaults to all clusters currently in the fleet.

        Raises:
            FleetError: a cluster did not respond within the join timeout.
        """
        values: list[Any] = []
        self.run_on_all_ranks(self._gather, key, value, kept, among, values)
        return self.cluster_broadcast(values)

    def _gather(self, key: str, value: Any, kept: bool, among: Sequence[str], values: list[Any]) -> None:
        if self._member is None or self.lane.layout.rail:
            return
        among = among or [self.names[cluster] for cluster in self.present]
        result = self._member.client.all_gather(
            key if kept else f"{key} after meeting {self._quorum_id}",
            value,
            self._join_timeout_s,
            among=among,
            kept=kept,
            lacks=f"did not report its {key}",
            setting="fabric.join_timeout",
        )
        values += [result[name] for name in among if name in result]

    def abort_links(self, cluster: int, why: str) -> None:
        """Shut down the links to a lost cluster, or all links if `cluster` is this one. Thread-safe."""
        for rail in filter(None, (self._rail, self._side)):
            for peer in self.all_clusters if cluster == self.cluster else (cluster,):
                rail.hang_up(peer, why)
        if self._replica_mailbox is not None:
            self._replica_mailbox.hang_up(None if cluster == self.cluster else cluster, why)

    def force_reconnect(self, cluster: int, why: str) -> None:
        """Make all clusters reconnect to each other.

        This gateway deliberately closes its link to `cluster`. The next transfer then fails, and the usual failure
        recovery reopens all links.
        """
        if self._rail is not None and self._rail.is_intact:
            self._rail.hang_up(cluster, why)

    def _fail(self, error: ExchangeError, *, lost: bool = True) -> None:
        """Record the step's first communication error, and close the links so that peers stop waiting.

        Clusters vote at the end of each step on whether to apply the update. `lost=True` tells the peers that the
        update will be discarded. Pass False if this cluster may already have voted yes, because the peers could then
        still apply the update.
        """
        with self._failure_lock:
            if self.failure is not None:  # a concurrent exchange failed first
                return
            # The traceback's frames would keep the failed transfers, and with them the connections, alive.
            self.failure, self._lost = error.with_traceback(None), lost
        if error.silent:
            self._unreachable = [error.silent]
        error.__cause__ = error.__context__ = None
        log.warning("%s", error)
        announce_interruption(str(error))
        if self._rail is not None:
            self._rail.drop(str(error), lost=lost)

    def _submit(
        self,
        act: Callable[..., T],
        *arguments: Any,
        thread: ThreadPoolExecutor | None = None,
        after: Callable[[], object] = lambda: None,
    ) -> Transfer[T]:
        """Run `act(*arguments)` in the background and measure its duration.

        By default, `act` runs on the communication thread once earlier transfers have finished. Pass `thread` to use
        another executor. `after` is called first and may block to delay the start.
        """

        def timed() -> tuple[T, float]:
            after()
            if thread is None and self._in_flight is not None:
                wait([self._in_flight])
            started = time.monotonic()
            result = act(*arguments)
            return result, time.monotonic() - started

        return Transfer((thread or self._thread).submit(timed), self.clock)

    def leave(self) -> None:
        """Leave the fleet at once, aborting pending transfers so that no peer waits. Call `close` afterwards."""
        self.abort_links(self.cluster, "this cluster has left")
        if self._member is not None:
            self._member.leave()


def _step_of(reports: Mapping[int, dict[str, Any]]) -> int:
    """Return the lowest training step among the clusters.

    `reports` holds the status that each cluster sent when reconnecting. Clusters that are just joining have no step yet
    and are ignored.
    """
    return min(peer["step"] for peer in reports.values() if "joins" not in peer)
