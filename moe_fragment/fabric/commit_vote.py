"""The commit vote, which makes all clusters apply a step or all discard it.

Each cluster sends its outcome to all others over the rails, along with control flags and a few metrics. Unless
something fails, this is a step's only control message. Use it through `with fabric.commit_scope(step) as scope`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from types import TracebackType

import torch

from moe_fragment._attribute_alias import Alias
from moe_fragment.coordination import FleetError
from moe_fragment.fabric.rails import ExchangeError
from moe_fragment.fabric.rendezvous import RendezvousClient
from moe_fragment.fabric.vote_result import FAILED, OK, VoteResult

_JOINER = 4
"""Vote flag: a cluster is waiting to be admitted at the next rendezvous."""
_STOP = 8
"""Vote flag: the fleet has been told to stop."""
_LEAVE = 16
"""Vote flag: the sender is being preempted, and the other clusters continue without it."""
_FAILOVER = 32
"""Vote flag: the sender can provide the experts of a permanently lost cluster for failover."""
_CHECKPOINT = 64
"""Vote flag: the sender wants to save a checkpoint."""
_CHANGE = 128
"""Vote flag: the fleet has been asked to stop for a topology change."""
_ABSENT = 3
"""The placeholder outcome of a cluster that is not in the quorum."""
_VALID_CODES = frozenset(code for code in range(2 * _CHANGE) if code % _JOINER != _ABSENT)
"""Every combination of an outcome and flags that a cluster can send."""


class CommitVoter(RendezvousClient):
    """Lets the clusters vote on whether to apply or discard each training step. A base class of `Fabric`."""

    can_fail_over: Callable[[], bool] = staticmethod(lambda: False)
    """A callback that returns whether this cluster can provide a lost cluster's experts. Called on local rank 0."""
    failover_requested = False
    """Whether any cluster requested expert failover in the last commit vote. Identical on all ranks in the quorum."""
    wants_checkpoint = False
    """Whether this cluster requests a checkpoint in its commit votes. Must be equal on all its ranks."""
    checkpoint_agreed = False
    """Whether all clusters in the quorum asked for a checkpoint in the last commit vote."""
    sequence_time_s: float | None = None
    """This cluster's compute time per sequence, equal on all its ranks.
    If set, the time is sent with each commit vote so that faster clusters can be given more of the batch.
    """
    is_preempted: Callable[[], bool] = staticmethod(lambda: False)
    """A callback that returns whether this cluster has been told to leave the fleet. Called on local rank 0."""
    _should_leave = False
    """Whether all ranks of this cluster have agreed to leave the fleet."""
    change_requested = False
    """Whether the fleet has been asked to stop for a topology change. Identical on all ranks in the quorum."""
    _should_stop = False
    """Whether the fleet has been told to stop. Identical on all ranks in the quorum."""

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
        return LocalCommitScope(self, self._step, apart=False)

    def vote(self, outcome: int, values: list[float]) -> VoteResult:
        """Vote on whether to apply the current step, and return the result that all clusters share.

        Collective over all clusters currently in the fleet. Votes travel over every rail, so any broken link is
        detected.

        If a link fails during the vote, the clusters still reach the same result:

        1. A cluster that received all votes keeps training until its next transfer fails.
        2. All clusters reconnect. If any cluster received all votes, the others adopt that cluster's result.
        3. Some clusters may now be ahead by N failed calls to `vote`. On the clusters that are behind, the next N calls
           return `FAILED` without communicating. Clusters can join or leave only after all have caught up.

        Args:
            outcome: this rank's `OK`, `OVERFLOW` or `FAILED`. The worst outcome in the cluster is sent.
            values: numbers to all-gather losslessly with the vote. They must be equal on all ranks of this cluster.
        """
        self.checkpoint_agreed = False
        if self._votes_to_skip:
            self._votes_to_skip, self.failover_requested = self._votes_to_skip - 1, False
            return VoteResult(FAILED, [[0.0] * len(values)] * self.clusters, self.all_clusters)
        local_outcome = self.cluster_min(outcome if self.failure is None else FAILED)
        quorum_id = self._quorum_id
        rows, repeat = self._run_vote(local_outcome, values)
        while repeat:  # the peers were still in the previous vote
            quorum_id = self._quorum_id
            self.failure = None
            self._begin_exchanges()
            rows, repeat = self._run_vote(local_outcome, values)
        if rows is None:
            rows = [[float(FAILED), *[0.0] * len(values)]] * self.clusters
        else:
            self._last_vote = {"verdict": [self._quorum_id, self._vote_count], "rows": rows}
            if self.sequence_time_s is not None:
                self.sequence_times_s = tuple(row[-1] for row in rows)
                rows = [row[:-1] for row in rows]
        outcomes = [int(row[0]) % _JOINER for row in rows]
        worst = min(outcomes)
        leaving = [cluster for cluster, row in enumerate(rows) if int(row[0]) & _LEAVE]
        self._should_leave = self._should_leave or self.cluster in leaving
        if quorum_id == self._quorum_id:  # otherwise a rendezvous has already handled these flags
            # A rendezvous before the next step keeps that step from failing when a cluster leaves.
            self._rendezvous_due = self._rendezvous_due or worst == FAILED or bool(leaving)
            self._joiner_waiting = self._joiner_waiting or any(int(row[0]) & _JOINER for row in rows)
        self._should_stop = self._should_stop or any(int(row[0]) & _STOP for row in rows)
        self.change_requested = any(int(row[0]) & _CHANGE for row in rows)
        self.failover_requested = any(int(row[0]) & _FAILOVER for row in rows)
        present = tuple(cluster for cluster, outcome in enumerate(outcomes) if outcome != _ABSENT)
        self.checkpoint_agreed = all(int(rows[cluster][0]) & _CHECKPOINT for cluster in present)
        return VoteResult(worst, [row[1:] for row in rows], present)

    def _run_vote(self, local_outcome: int, values: list[float]) -> tuple[list[list[float]] | None, bool]:
        """Exchange votes with the other clusters on whether to apply the current step.

        `local_outcome` is this cluster's vote, an integer code for how the step ended here.
        `values` are extra numbers to send with it, such as metrics.

        Returns:
            `(votes, repeat)`. `votes` has one list per cluster, or is None if no cluster received all votes.
            Each list starts with that cluster's outcome code, followed by its `values`. The code's higher bits carry
            requests, such as to save a checkpoint.
            `repeat` is True if the caller must try again because some clusters were still in the previous vote.
        """
        self._vote_count += 1
        rows = self._submit(self._exchange_votes, local_outcome, values).wait()
        if self.cluster_min(int(rows is not None)):
            return self.cluster_broadcast(rows), False
        self._rendezvous_due = True
        by_rank = self.cluster_gather((rows if self.is_gateway else None, self._lost))
        rows = next((votes for votes, _ in by_rank if votes is not None), None)
        if rows is not None or any(lost for _, lost in by_rank):
            return rows, False
        vote_id = [self._quorum_id, self._vote_count]
        try:
            # Only a step's first vote can be repeated, because later votes depend on the work that failed.
            reports = self._rendezvous(
                {"step": self._step, "undecided": self._vote_count == self._votes_before_step + 1}
            )
        except FleetError:
            return None, False  # the next step's rendezvous raises the same error
        same_quorum = [peer for peer in reports.values() if peer["verdict"][0] == vote_id[0]]
        last = max(peer["verdict"][1] for peer in same_quorum)
        is_late = any("undecided" in peer for peer in same_quorum if peer["verdict"][1] < last)
        repeat = is_late and all(peer.get("undecided") for peer in same_quorum if peer["verdict"][1] == last)
        self._votes_to_skip = max(0, last - repeat - vote_id[1])
        for peer in reports.values():
            if peer["decided"] is not None and peer["decided"]["verdict"] == vote_id:
                return peer["decided"]["rows"], False
        return None, repeat and vote_id[1] == last

    def _exchange_votes(self, outcome: int, values: list[float]) -> list[list[float]] | None:
        flags = outcome + _CHECKPOINT * self.wants_checkpoint
        if self._member is not None:
            leaves = self.is_preempted()
            enough = len(self.present) > (self._min_clusters or self.clusters)
            flags += _JOINER * self._member.client.has_pending_joiner
            flags += _STOP * (self._member.client.stop_requested or (leaves and not enough)) + _LEAVE * (
                leaves and enough
            )
            flags += _CHANGE * (self._member.client.retiring is not None)
            flags += _FAILOVER * self.can_fail_over()
        more = [] if self.sequence_time_s is None else [self.sequence_time_s]
        row = torch.tensor([float(flags), *values, *more], dtype=torch.float64)
        if self._rail is None:
            return [row.tolist()] * self.clusters
        if self.failure is not None:
            return None
        data = row.view(torch.uint8)
        try:
            received = self._rail.exchange(
                "verdict", [data] * self.clusters, "control", [data.numel()] * self.clusters
            )
            received[self.cluster] = data
            return [_read_vote(part, len(row), name) for part, name in zip(received, self.names, strict=True)]
        except ExchangeError as error:
            self._fail(error, lost=error.lost or outcome == FAILED)
            return None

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
        if (
            alone
            and self.cluster_min(int(self._member is None or not self._member.client.stop_requested)) == 0
        ):
            self._should_stop = True
        return self._should_stop

    @property
    def retiring(self) -> list[str]:
        """The names of the clusters that are about to be removed from the fleet on request.

        The list is empty if this rank has received no such request.
        """
        return [] if self._member is None else self._member.client.retiring or []

    def should_leave(self, *, alone: bool) -> bool:
        """Return whether this cluster is being preempted, and so must save a checkpoint and leave the fleet.

        Preemption is normally checked when the clusters vote on whether to apply a step. Pass `alone=True` if this
        cluster takes steps without such a vote. The call then checks for preemption itself, and is collective over this
        cluster.
        """
        if alone and self.cluster_min(int(not self.is_preempted())) == 0:
            self._should_leave = True
        return self._should_leave

    def commit(self, ok: bool) -> bool:
        """Schedule a reconnection of all clusters if `ok` is False. Return `ok` unchanged.

        `ok` says whether a cross-cluster operation succeeded, and must be equal on all ranks of this cluster. The links
        are rebuilt before the next transfer.
        """
        if not ok:
            self.request_rendezvous()
        return ok

    def request_rendezvous(self) -> None:
        """Make all clusters reconnect before the next cross-cluster transfer."""
        self._rendezvous_due = True


def _read_vote(message: torch.Tensor, size: int, sender: str) -> list[float]:
    """Decode a vote of `size` numbers. An empty message stands for a cluster that is not in the quorum."""
    if not message.numel():
        return [float(_ABSENT), *[0.0] * (size - 1)]
    row: list[float] = message.clone().view(torch.float64).tolist()
    if row[0] not in _VALID_CODES:
        raise ExchangeError(f"corrupt vote from cluster {sender}: invalid outcome {row[0]:g}")
    return row


class CommitScope:
    """A context manager for work that all clusters commit or discard together. Use `Fabric.commit_scope`.

    If the `with` block raises, the scope also fails on the other clusters, so that they do not wait for this one.
    """

    def __init__(self, fabric: CommitVoter, step: int, *, apart: bool) -> None:
        self._fabric, self._step, self._apart = fabric, step, apart

    def __enter__(self) -> CommitScope:
        if self._apart:
            self._fabric.begin_async(self._step)
        else:
            self._fabric.begin_step(self._step)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            return
        self._fabric.request_rendezvous()
        if not isinstance(error, FleetError):  # a FleetError is raised on every cluster anyway
            self._fabric.abort_links(self._fabric.cluster, f"{type(error).__name__}: {error}")

    @property
    def present(self) -> tuple[int, ...]:
        """The indices of the participating clusters, in ascending order."""
        return self._fabric.present

    def vote(self, outcome: int = OK, values: Sequence[float] = ()) -> VoteResult:
        """Vote on whether to commit the work in this `with` block, and return the result common to all clusters.

        `outcome` is this rank's `OK`, `OVERFLOW` or `FAILED`. `values`, such as metrics, are all-gathered across
        clusters with the vote. A block may hold several consecutive votes.
        """
        return self._fabric.vote(outcome, [*values])

    decide = Alias("vote")


class LocalCommitScope(CommitScope):
    """A context manager for work that one cluster commits or discards on its own. Use `Fabric.local_commit_scope`."""

    def __enter__(self) -> CommitScope:
        return self

    @property
    def present(self) -> tuple[int, ...]:
        return (self._fabric.cluster,)

    def vote(self, outcome: int = OK, values: Sequence[float] = ()) -> VoteResult:
        """Return the worst outcome among this cluster's ranks. The result holds only this cluster's `values`.

        From best to worst, the outcomes are `OK`, `OVERFLOW` (skip the step) and `FAILED` (retry it).
        """
        rows = [[0.0] * len(values)] * self._fabric.clusters
        rows[self._fabric.cluster] = [*values]
        return VoteResult(self._fabric.cluster_min(outcome), rows, self.present)
