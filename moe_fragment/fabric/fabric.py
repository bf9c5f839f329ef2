"""`Fabric`, a rank's interface for sending tokens and running collectives across clusters.

Transfers go through host memory and run in the background, in submission order. Within a cluster, data moves over
dedicated process groups, never over DeepSpeed's.

A failed transfer sets `Fabric.failure` instead of raising. Later transfers in the same training step return empty or
zero-filled tensors. At the end of the step, all ranks of the fleet learn of the failure and discard the step.

This module connects the parts and documents their public interface. A part uses only parts listed before it:

* `Roster`, `VoteHistory`: the fleet's members, and this cluster's position in the sequence of votes.
* `ClusterGroup`, `TransferQueue`: collectives within the cluster, and the threads that send and receive.
* `Gateway`, `StepFailure`: the links, and the error that closes them.
* `MainRail`, `SideRail`: a step's traffic, and background syncs, behind which tokens must not queue.
* `Rendezvous`, `StepSequencer`: how and when the clusters reconnect.
* `VoteFlags`, `CommitVoter`: the vote that ends a step.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any

import torch
import torch.distributed as dist

from moe_fragment._attribute_alias import Alias
from moe_fragment.codecs import HostCopy
from moe_fragment.coordination.vote_history import VoteHistory
from moe_fragment.fabric.async_messages import Mailbox
from moe_fragment.fabric.byte_meter import ByteMeter
from moe_fragment.fabric.collectives import all_reduce
from moe_fragment.fabric.commit_scope import CommitScope, LocalCommitScope
from moe_fragment.fabric.commit_vote import CommitVoter
from moe_fragment.fabric.emulation import LinkEmulator
from moe_fragment.fabric.gateway import Gateway
from moe_fragment.fabric.intra_cluster import ClusterGroup
from moe_fragment.fabric.lanes import Lane
from moe_fragment.fabric.main_rail import MainRail
from moe_fragment.fabric.membership import Membership
from moe_fragment.fabric.part_attribute import PartAttribute
from moe_fragment.fabric.rails import ExchangeError, Rail
from moe_fragment.fabric.rendezvous import Rendezvous
from moe_fragment.fabric.roster import Roster
from moe_fragment.fabric.routes import Route
from moe_fragment.fabric.side_rail import RunCollective, SideRail
from moe_fragment.fabric.step_failure import StepFailure
from moe_fragment.fabric.step_sequencer import StepSequencer
from moe_fragment.fabric.transfer import Transfer
from moe_fragment.fabric.transfer_queue import TransferQueue
from moe_fragment.fabric.vote_flags import VoteFlags
from moe_fragment.fabric.vote_result import VoteResult


class Fabric:
    """One rank's handle for cross-cluster communication. Create it with `connect`.

    Args:
        cluster, names: the index of this rank's cluster, and the names of all clusters.
        lane: the ranks that share this rank's gateway.
        control: a gloo group of all ranks in this cluster, or None for a single rank.
        meter: traffic counters, updated on gateways.
        join_timeout_s: how long to wait for other clusters outside training steps, such as at startup.
        quorum_timeout_s: how long to wait for the clusters to agree on the fleet's membership.
        emulated: whether the slow links are emulated in software. This is recorded in the run log.
        near: all cluster indices, nearest first. Defaults to index order.
        gateways: the local rank of each rail's gateway.
        stage: this rank's pipeline stage, or None without pipeline parallelism.
        min_clusters: the number of clusters needed to continue training. None requires all.
        background: a second group like `control`, for syncs that overlap with training steps.
    """

    present = PartAttribute[tuple[int, ...]]("_roster", "present")
    """The indices of the clusters in the current quorum, in ascending order."""
    catching_up = PartAttribute[tuple[int, ...]]("_roster", "catching_up")
    """The rejoined clusters that are still receiving the trunk weights. They run experts but train on no data."""
    lost_clusters = PartAttribute[dict[str, str]]("_roster", "lost_clusters")
    """The clusters removed at the last rendezvous, each with the reason."""
    failure = PartAttribute[ExchangeError | None]("_failure", "error")
    """The first communication error of the current step, or None."""
    on_backup_links = PartAttribute[Callable[[Mailbox, Sequence[int]], None] | None](
        "_gateway", "on_backup_links"
    )
    """A callback that receives a new `Mailbox` and the indices of the clusters to exchange expert backups with.
    It is called after each rendezvous.
    """
    on_replica_links = PartAttribute[Callable[[Mailbox], None] | None]("_gateway", "on_replica_links")
    """Called on gateways after each rendezvous with a new mailbox for the updates of frozen replicas."""
    background_emulator = PartAttribute[LinkEmulator | None]("_gateway", "background_emulator")
    """The link emulator for the updates of frozen replicas, or None."""
    can_fail_over = PartAttribute[Callable[[], bool]]("_flags", "can_fail_over")
    """A callback that returns whether this cluster can provide a lost cluster's experts. Called on local rank 0."""
    failover_requested = PartAttribute[bool]("_flags", "failover_requested")
    """Whether any cluster requested expert failover in the last commit vote. Identical on all ranks in the quorum."""
    wants_checkpoint = PartAttribute[bool]("_flags", "wants_checkpoint")
    """Whether this cluster requests a checkpoint in its commit votes. Must be equal on all its ranks."""
    checkpoint_agreed = PartAttribute[bool]("_flags", "checkpoint_agreed")
    """Whether all clusters in the quorum asked for a checkpoint in the last commit vote."""
    is_preempted = PartAttribute[Callable[[], bool]]("_flags", "is_preempted")
    """A callback that returns whether this cluster has been told to leave the fleet. Called on local rank 0."""
    change_requested = PartAttribute[bool]("_flags", "change_requested")
    """Whether the fleet has been asked to stop for a topology change. Identical on all ranks in the quorum."""
    stop_agreed = PartAttribute[bool]("_flags", "stop_agreed")
    """Whether a vote has carried a stop request, so that all clusters learned of it at the same step."""
    sequence_time_s = PartAttribute[float | None]("_voter", "sequence_time_s")
    """This cluster's compute time per sequence, equal on all its ranks.
    If set, the time is sent with each commit vote so that faster clusters can be given more of the batch.
    """
    sequence_times_s = PartAttribute[tuple[float, ...]]("_voter", "sequence_times_s")
    """Each cluster's compute time per sequence from the last complete commit vote. Cleared when a cluster joins."""
    attachment = PartAttribute[Any]("_voter", "attachment")
    """A further ballot to send with each commit vote. It must have the same structure on all clusters."""
    attachments = PartAttribute[dict[int, Any]]("_voter", "attachments")
    """The latest `attachment` of each cluster in a complete commit vote."""
    last_voters = PartAttribute[tuple[int, ...]]("_voter", "last_voters")
    """The clusters in the last complete commit vote. Unlike `present`, they are identical on all of those."""

    def __init__(
        self,
        *,
        cluster: int,
        names: tuple[str, ...],
        lane: Lane,
        control: dist.ProcessGroup | None,
        meter: ByteMeter,
        join_timeout_s: float = 600.0,
        emulated: bool = False,
        near: tuple[int, ...] = (),
        gateways: tuple[int, ...] = (0,),
        stage: int | None = None,
        quorum_timeout_s: float = 120.0,
        min_clusters: int | None = None,
        background: dist.ProcessGroup | None = None,
    ) -> None:
        self.cluster = cluster
        self.names = names
        self.lane = lane
        self.control = control
        self.meter = meter
        self.near = near or tuple(range(len(names)))
        self.gateways = gateways
        self.stage = stage
        self.emulated = emulated
        self.in_commit_scope = False
        """Whether a commit scope is open, so that its vote will discard the results of a failed exchange."""
        self.is_late_joiner = False
        """Whether the fleet was already training when this cluster connected. Identical on all its ranks."""
        self.initial_members: tuple[str, ...] = ()
        """The names of the clusters with which the fleet has started."""
        self.failed_over: tuple[str, ...] = ()
        """The names of the clusters whose experts have been taken over by other clusters."""
        self.group = ClusterGroup(control)
        """Collectives within this cluster, for the training thread."""
        self.background = ClusterGroup(background)
        """Collectives within this cluster, for one background thread at a time."""
        self.clock = self.group.clock
        self.activity = self.group.activity

        history = VoteHistory()
        self._roster = Roster(cluster, names, min_clusters)
        self._queue = TransferQueue(self.clock)
        self._publications: dict[str, Any] = {}
        self._gateway = Gateway(self._roster, meter)
        self._failure = StepFailure(self._gateway)
        self._main_rail = MainRail(self._roster, lane, self._queue, self._failure)
        self._side_rail = SideRail(self._roster, self._gateway, self._failure, self.background, self._queue)
        self._rendezvous = Rendezvous(
            self._roster,
            self.group,
            self._gateway,
            self._failure,
            history,
            rail=lane.layout.rail,
            join_timeout_s=join_timeout_s,
            quorum_timeout_s=quorum_timeout_s,
            on_interrupted_vote=self._side_rail.abandon_links,
        )
        self._steps = StepSequencer(
            self._roster, self.group, self._gateway, self._failure, history, self._rendezvous
        )
        self._flags = VoteFlags(self._roster, self.group, self._gateway)
        self._voter = CommitVoter(
            self._roster,
            self.group,
            self._gateway,
            self._failure,
            history,
            flags=self._flags,
            queue=self._queue,
            steps=self._steps,
        )

    def attach(
        self, rail: Rail, member: Membership, keep: tuple[Any, ...] = (), side: Rail | None = None
    ) -> None:
        """Make this rank a gateway on `rail`.

        Args:
            member: this gateway's registration with the coordinator.
            keep: objects that must stay alive until `close` is called, such as link emulators.
            side: an optional second set of links, for syncs that run in the background during training steps.
        """
        self._gateway.attach(rail, member, keep, side)
        self._main_rail.attach(rail)

    @property
    def clusters(self) -> int:
        """Number of clusters in the fleet."""
        return self._roster.clusters

    @property
    def all_clusters(self) -> tuple[int, ...]:
        """The indices of all clusters in the topology, including those that are lost or have not joined yet."""
        return self._roster.all_clusters

    @property
    def contributing(self) -> tuple[int, ...]:
        """The indices of the clusters that currently train on data.

        A cluster that has rejoined the fleet is excluded while it is still receiving the trunk weights.
        """
        return self._roster.contributing

    def filter_present(self, clusters: Sequence[int]) -> tuple[int, ...]:
        """Return those of the given cluster indices whose clusters are currently in the fleet."""
        return tuple(cluster for cluster in clusters if cluster in self.present)

    @property
    def is_gateway(self) -> bool:
        """Whether this rank communicates directly with other clusters."""
        return self._gateway.rail is not None

    @property
    def local_rank(self) -> int:
        """This rank's index within its cluster."""
        return self.group.local_rank

    @property
    def local_ranks(self) -> int:
        """The number of ranks in this cluster."""
        return self.group.local_ranks

    def busy(self, limit_s: float, *, loading: bool = False) -> AbstractContextManager[None]:
        """Return a context manager that keeps other clusters from timing out while this cluster does slow work.

        This call is not collective.

        Args:
            limit_s: the maximum number of seconds for which this cluster is reported as busy.
            loading: whether the work reads a model or checkpoint. Reading can hold the GIL and delay heartbeats, so the
                fleet's coordinator is told to tolerate late heartbeats.
        """
        return self.group.busy(limit_s, loading=loading)

    def cluster_gather(self, value: Any) -> list[Any]:
        """All-gather one picklable value from each rank of this cluster, in rank order."""
        return self.group.cluster_gather(value)

    def cluster_min(self, value: int) -> int:
        """Return the minimum of `value` over the ranks of this cluster."""
        return self.group.cluster_min(value)

    def cluster_sum(self, values: torch.Tensor) -> torch.Tensor:
        """Sum a CPU tensor in place over the ranks of this cluster."""
        return self.group.cluster_sum(values)

    def cluster_broadcast[T](self, value: T) -> T:
        """Broadcast a picklable value from local rank 0 to all ranks of this cluster."""
        return self.group.cluster_broadcast(value)

    def share_address(self, address: tuple[str, int] | None) -> tuple[str, int] | None:
        """Broadcast a (host, port) pair from local rank 0 to all ranks of this cluster."""
        return self.cluster_broadcast(address)

    def run_on_all_ranks(self, act: Callable[..., None], *arguments: Any) -> None:
        """Call `act(*arguments)` collectively. If it raises on any rank of this cluster, raise on all of them."""
        self.group.run_on_all_ranks(act, *arguments)

    def open_route(
        self, rows: torch.Tensor | HostCopy, sent_C: list[int], channel: str = "dispatch", where: str = ""
    ) -> Transfer[tuple[Route, torch.Tensor]]:
        """Start an all-to-all that dispatches `sent_C[c]` tokens to each cluster c.

        `rows` has one uint8 row per token, grouped by destination. `where` is a prefix for error messages, such as the
        layer's name.

        The transfer returns a `Route` and the received rows. The `Route` records the token counts, so that `forward`
        and `reverse` can send more data for the same tokens.
        """
        if self.stage is not None:
            where = f"stage {self.stage}, {where}"
        return self._main_rail.open_route(rows, sent_C, channel, where)

    def forward(self, route: Route, rows: torch.Tensor | HostCopy, channel: str) -> Transfer[torch.Tensor]:
        """Start sending more data for tokens that were already dispatched, such as gradients of the expert outputs.

        `route` holds the token counts of that dispatch. `rows` has one uint8 row per token that this rank sent. The
        transfer returns one row of the same width per token that this rank received.
        """
        return self._main_rail.forward(route, rows, channel)

    def reverse(self, route: Route, rows: torch.Tensor | HostCopy, channel: str) -> Transfer[torch.Tensor]:
        """Start returning results, such as expert outputs, to the ranks that dispatched the tokens.

        `route` holds the token counts of that dispatch. `rows` has one uint8 row per token that this rank received. The
        transfer returns one row of the same width per token that this rank sent.
        """
        return self._main_rail.reverse(route, rows, channel)

    def collective[T](
        self, act: Callable[..., T], *arguments: Any, side_step: int | None = None
    ) -> Transfer[tuple[bool, T | None]]:
        """Start a cross-cluster collective in the background. Call it only on gateways.

        The collective runs as `act(rail, cluster, clusters, *arguments)`. Waiting on the returned handle gives
        (succeeded, result). By default, a failure discards the current training step.

        To let the collective span several steps, pass `side_step`, the step number with which to tag its messages. A
        failure then discards no step. This mode uses the second set of links that `connect(side=True)` opens, and
        requires an earlier call to `begin_step`.
        """
        if side_step is None:
            return self._main_rail.start_collective(act, arguments)
        return self._side_rail.start_collective(act, arguments, side_step)

    def run_collective[T](self, act: Callable[..., T], *arguments: Any) -> tuple[bool, T | None]:
        """Run `collective` on this cluster's gateways and wait for it. All ranks of the cluster must call this.

        Returns (whether it succeeded on all gateways, this gateway's result or None).
        """
        succeeded, result = self.collective(act, *arguments).wait() if self.is_gateway else (True, None)
        return bool(self.cluster_min(int(succeeded))), result

    def run_on_rail[T](self, act: Callable[[Rail], T]) -> T | None:
        """Call `act(rail)` with this gateway's rail, in the calling thread.

        Return the result of `act`, or None if communication has failed in the current training step.
        """
        return self._main_rail.run_collective(lambda rail, *_: act(rail), ())[1]

    def fleet_sum(self, values: torch.Tensor) -> torch.Tensor:
        """Sum a small CPU tensor over all ranks of the fleet, using rail 0.

        Collective over all clusters currently in the fleet.

        The result is bit-identical on all ranks. After a failure it is undefined, and the step is discarded.
        """
        self.cluster_sum(values)
        if self.is_gateway and self.lane.layout.rail == 0:
            flat = values.reshape(-1)
            self.collective(all_reduce, flat, "control", self.present).wait()
            values = flat.view(values.shape)
        if self.control is not None:
            dist.broadcast(values, src=0, group=self.control)
        return values

    def in_background[T](self, job: Callable[[ClusterGroup, RunCollective], T], step: int) -> Transfer[T]:
        """Start `job(group, run)` in a background thread. All ranks of the cluster must call this.

        The job may span several training steps. It communicates within the cluster through `group`, and with other
        clusters through `run`, which works like `run_collective`. A failed transfer discards no training step. `step`
        tags the job's messages. This method requires `connect(side=True)` and an earlier call to `begin_step`.
        """
        assert self.background.local_ranks == self.local_ranks, "background syncs need connect(side=True)"
        return self._side_rail.start_job(job, step)

    def overlapped_collective[T](
        self, act: Callable[..., T], *arguments: Any
    ) -> Transfer[tuple[bool, T | None]]:
        """Start the collective `act(rail, cluster, clusters, *arguments)` in the background. Gateways only.

        It uses a second set of links, so it overlaps with token transfers. If it fails, the current step is discarded.
        """
        return self._side_rail.start_overlapped(act, arguments, self._steps.step)

    def mailbox(self, channel: str = "trunk", *, outlasts: bool = False) -> Mailbox:
        """Return a `Mailbox` for point-to-point messages to other clusters. Call it only on gateways.

        The mailbox takes over the extra connections that `connect(side=True)` opens. Any collective or earlier mailbox
        on those connections must have finished.

        Args:
            channel: the label for these messages in the traffic statistics.
            outlasts: keep the mailbox open when the clusters next agree on the fleet's membership. By default, the
                mailbox is shut down at that point.
        """
        return self._side_rail.open_mailbox(self._steps.step, channel, outlasts=outlasts)

    def release_mailbox(self) -> None:
        """Declare that no thread uses the latest `mailbox` any more, so that a rendezvous may close its links."""
        self._side_rail.release_mailbox()

    def begin_step(self, step: int) -> None:
        """Start `step`, first reconnecting the clusters if communication has failed.

        Collective over all clusters currently in the fleet.

        Raises:
            FleetError: too few clusters remain, or the clusters are at different steps.
        """
        self._steps.begin_step(step)

    def update_membership(self, step: int) -> None:
        """Update `self.present` to list the clusters that will take part in `step`.

        If communication has failed, the clusters reconnect first. Collective over all clusters currently in the fleet.
        """
        self._steps.update_membership(step)

    def begin_async(self, step: int) -> None:
        """Start a phase in which clusters train asynchronously, each at its own step.

        The clusters first agree on the fleet's members and open new links, unless they have just done so. Collective
        over all clusters currently in the fleet.

        Raises:
            FleetError: too few clusters remain.
        """
        self._steps.begin_async(step)

    def resume_at(self, step: int) -> None:
        """Do nothing. Kept for backward compatibility; every exchange carries its own step number."""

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
        start_step, joiners = self._steps.admit_joiners(step, apart=apart)
        if joiners:
            self.sequence_times_s = ()
        return start_step, joiners

    def join(self) -> tuple[int, tuple[int, ...]]:
        """Wait until a running fleet admits this cluster, or raise FleetError. Collective over this cluster.

        Returns:
            The fleet's current step, and the indices of all newly admitted clusters, including this one.
        """
        return self._steps.join()

    def request_rendezvous(self) -> None:
        """Make all clusters reconnect before the next cross-cluster transfer."""
        self._steps.request_rendezvous()

    @property
    def has_waiting_joiner(self) -> bool:
        """Whether a cluster is waiting to join the fleet.

        The members learn of a waiting cluster when they vote on whether to apply a step.
        """
        return self._steps.has_waiting_joiner

    @property
    def has_new_quorum(self) -> bool:
        """Whether the clusters have reconnected during the current phase of asynchronous training.

        Each call to `begin_async` starts a new phase. Clusters may have joined or left in the reconnection.
        """
        return self._steps.has_new_quorum

    @property
    def needs_rendezvous(self) -> bool:
        """Whether asynchronous training must set up its communication again by calling `begin_async`.

        This is true if the clusters need to reconnect, for example after a link failure. It stays true after they
        reconnect, until `begin_async` is called.
        """
        return self._rendezvous.is_due or self.has_new_quorum

    def commit_scope(self, step: int, *, apart: bool = False) -> CommitScope:
        """Return a context manager in which the clusters vote to apply or discard their work together.

        Collective over all clusters currently in the fleet. By default, all clusters must be at the same `step`. Pass
        `apart=True` for asynchronous training, where each cluster is at its own step.

        Entering the context reconnects the clusters if needed. FleetError is raised if training cannot continue, for
        example because too few clusters remain.
        """
        return CommitScope(self, step, apart=apart)

    def local_commit_scope(self) -> CommitScope:
        """Return a context manager in which only this cluster's ranks vote on whether to commit a step.

        Use it for steps without cross-cluster traffic.
        """
        return LocalCommitScope(self, self._steps.step, apart=False)

    def vote(self, outcome: int, values: list[float]) -> VoteResult:
        """Vote on whether to apply the current step, and return the result that all clusters share.

        Collective over all clusters currently in the fleet. Votes travel over every rail, so any broken link is
        detected. If a link fails during the vote, the clusters still reach the same result.

        Args:
            outcome: this rank's `OK`, `SKIPPED` or `FAILED`. The worst outcome in the cluster is sent.
            values: numbers to all-gather losslessly with the vote. They must be equal on all ranks of this cluster.
        """
        return self._voter.vote(outcome, values)

    def commit(self, ok: bool) -> bool:
        """Schedule a reconnection of all clusters if `ok` is False. Return `ok` unchanged.

        `ok` says whether a cross-cluster operation succeeded, and must be equal on all ranks of this cluster. The links
        are rebuilt before the next transfer.
        """
        if not ok:
            self.request_rendezvous()
        return ok

    def failure_reason(self) -> str | None:
        """Return the message of this step's communication error, or None if there was no error.

        Collective over the cluster. If several ranks had an error, the lowest rank's message is returned.
        """
        by_rank = self.cluster_gather(str(self.failure) if self.failure is not None else None)
        return next(filter(None, by_rank), None)

    def should_stop(self, *, alone: bool) -> bool:
        """Return whether the fleet has been told to save a checkpoint and exit.

        Stop requests normally arrive when the clusters vote on whether to apply a step. Pass `alone=True` if this
        cluster takes steps without such a vote. The call then checks for a new request itself, and is collective over
        this cluster.
        """
        return self._flags.should_stop(alone=alone)

    @property
    def can_spare_cluster(self) -> bool:
        """Whether training can continue if one member leaves."""
        return self._roster.can_spare_cluster

    @property
    def is_stopping(self) -> bool:
        """Whether a stop or a preemption is pending, so that optional work should end. Ranks may disagree."""
        return self._flags.is_stopping

    def request_stop(self) -> None:
        """Make `should_stop` true, as the launcher's request does. Call it on local rank 0, from any thread."""
        if self._gateway.member is not None:
            self._gateway.member.client.stop_requested = True

    def should_leave(self, *, alone: bool) -> bool:
        """Return whether this cluster is being preempted, and so must save a checkpoint and leave the fleet.

        Preemption is normally checked when the clusters vote on whether to apply a step. Pass `alone=True` if this
        cluster takes steps without such a vote. The call then checks for preemption itself, and is collective over this
        cluster.
        """
        return self._flags.should_leave(alone=alone)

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
        if kept and not among and self.is_late_joiner:
            among = self.initial_members  # arriving here first must not make them wait for absent clusters
        return self._rendezvous.gather(key, value, kept=kept, among=among)

    def publish(self, value: Any, *, topic: str = "") -> None:
        """Send a small JSON-serializable value to the other clusters through the coordinator, without waiting.

        The value replaces this cluster's previous one of the same `topic`. Call it only on local rank 0.
        """
        if self._gateway.member is not None:
            self._publications[topic] = value
            self._gateway.member.client.publish(dict(self._publications))

    def published(self, *, topic: str = "") -> list[Any]:
        """Return the latest values that have arrived from the clusters' `publish` calls. Local rank 0 only."""
        if self._gateway.member is None:
            return []
        return [values[topic] for values in self._gateway.member.client.published.values() if topic in values]

    def take_coordinator_outages(self, *, ongoing: bool = False) -> list[float]:
        """Return the durations of recent coordinator outages, in seconds.

        The list covers the outages that ended since the last call. If `ongoing` is True, the current outage is included
        too. Only gateways connect to the coordinator, so other ranks return an empty list.
        """
        return (
            [] if self._gateway.member is None else self._gateway.member.client.take_outages(ongoing=ongoing)
        )

    @property
    def is_evicted(self) -> bool:
        """Whether the fleet has removed this cluster and continued without it. Always False on non-gateway ranks."""
        return self._gateway.member is not None and self._gateway.member.client.is_evicted

    @property
    def retiring(self) -> list[str]:
        """The names of the clusters that are about to be removed from the fleet on request.

        The list is empty if this rank has received no such request.
        """
        return [] if self._gateway.member is None else self._gateway.member.client.retiring or []

    def abort_links(self, cluster: int, why: str) -> None:
        """Shut down the links to a lost cluster, or all links if `cluster` is this one. Thread-safe."""
        self._gateway.abort_links(cluster, why)

    def force_reconnect(self, cluster: int, why: str) -> None:
        """Make all clusters reconnect to each other.

        This gateway deliberately closes its link to `cluster`. The next transfer then fails, and the usual failure
        recovery reopens all links.
        """
        self._gateway.force_reconnect(cluster, why)

    def leave(self) -> None:
        """Leave the fleet at once, aborting pending transfers so that no peer waits. Call `close` afterwards.

        Any thread may call this method, also repeatedly. A pending or later rendezvous raises `FleetError`.
        """
        self._gateway.leave()

    def leave_before_exit(self) -> None:
        """Like `leave`, but also hand over the coordinator's role, so that the next start need not wait for timeouts.

        Unlike `close`, this method waits for no transfer. Any thread may call it, and the process must then exit.
        """
        self._gateway.leave()
        if self._gateway.member is not None:
            self._gateway.member.close()

    def close(self) -> None:
        """Wait for pending transfers, leave the fleet and close all links."""
        self._queue.close()
        self._side_rail.close()
        self._gateway.close()

    adopted = Alias("failed_over")
    adopts = Alias("failover_requested")
    alone = Alias("local_commit_scope")
    arriving = Alias("catching_up")
    begin_apart = Alias("begin_async")
    beside = Alias("overlapped_collective")
    can_adopt = Alias("can_fail_over")
    cause = Alias("failure_reason")
    comes_late = Alias("is_late_joiner")
    everybody = Alias("all_clusters")
    everyone = Alias("run_on_all_ranks")
    exchange_copies = Alias("on_backup_links")
    gone = Alias("lost_clusters")
    has_met = Alias("has_new_quorum")
    here = Alias("filter_present")
    is_given_up = Alias("is_evicted")
    is_sent_away = Alias("is_preempted")
    is_to_leave = Alias("should_leave")
    is_to_stop = Alias("should_stop")
    lose = Alias("abort_links")
    meet = Alias("rendezvous")
    meet_anew = Alias("request_rendezvous")
    meeting = Alias("commit_scope")
    must_meet = Alias("needs_rendezvous")
    over_the_rail = Alias("run_on_rail")
    pace = Alias("sequence_time_s")
    paces = Alias("sequence_times_s")
    reading = Alias("contributing")
    share = Alias("cluster_broadcast")
    verdict = Alias("vote")
