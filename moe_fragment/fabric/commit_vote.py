"""The commit vote, which makes all clusters apply a step or all discard it.

Each cluster sends its outcome to all others over the rails, along with control flags and a few metrics. Unless
something fails, this is a step's only control message. Use it through `with fabric.commit_scope(step) as scope`.

A transfer that fails before the vote does not raise, but sets `StepFailure.error`:

1. The gateway notices a closed connection, or that the peer has sent no heartbeat for `fabric.heartbeat_timeout`. It
   marks the step as `lost`, which no cluster can commit, and closes all its links. Its peers' transfers then fail too.
2. A gateway with an error sends no vote, and the cluster's other gateways vote `FAILED`. Applying a step takes an `OK`
   from every cluster, so none applies it.
3. Each cluster requests a rendezvous. The retry's `Fabric.begin_step` runs it: the clusters that are still alive agree
   on the members through the coordinator, a small server, and then clear the error and open new links.

If a link fails during the vote, the clusters still reach the same result:

1. A cluster that received all votes keeps training until its next transfer fails.
2. All clusters reconnect. If any cluster received all votes, the others adopt that cluster's result.
3. Some clusters may now be ahead by N failed calls to `vote`. On the clusters that are behind, the next N calls
   return `FAILED` without communicating. Clusters can join or leave only after all have caught up.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Any

import torch

from moe_fragment.coordination.vote_history import VoteHistory
from moe_fragment.fabric.ballot import flatten, unflatten
from moe_fragment.fabric.gateway import Gateway
from moe_fragment.fabric.intra_cluster import ClusterGroup
from moe_fragment.fabric.rails import ExchangeError
from moe_fragment.fabric.roster import Roster
from moe_fragment.fabric.step_failure import StepFailure
from moe_fragment.fabric.step_sequencer import StepSequencer
from moe_fragment.fabric.transfer_queue import TransferQueue
from moe_fragment.fabric.vote_flags import ABSENT, VALID_CODES, VoteFlags, has_joiner, is_leaving, outcome_of
from moe_fragment.fabric.vote_result import FAILED, VoteResult


@dataclass(frozen=True)
class _Vote:
    """One cluster's message. `code` holds its outcome and its requests; see `vote_flags`."""

    code: int
    values: list[float]
    attachment: Any = None
    sequence_time_s: float | None = None


class CommitVoter:
    """Exchanges this cluster's votes with the other clusters, and acts on the result."""

    def __init__(
        self,
        roster: Roster,
        group: ClusterGroup,
        gateway: Gateway,
        failure: StepFailure,
        history: VoteHistory,
        *,
        flags: VoteFlags,
        queue: TransferQueue,
        steps: StepSequencer,
    ) -> None:
        self.sequence_time_s: float | None = None
        """This cluster's compute time per sequence. If set, it is sent with each vote."""
        self.sequence_times_s: tuple[float, ...] = ()
        self.attachment: Any = ()
        self.attachments: dict[int, Any] = {}
        self.last_voters: tuple[int, ...] = ()
        self._roster = roster
        self._group = group
        self._gateway = gateway
        self._failure = failure
        self._history = history
        self._flags = flags
        self._queue = queue
        self._steps = steps

    def vote(self, outcome: int, values: list[float]) -> VoteResult:
        """Send the worst `outcome` among this cluster's ranks with `values`, and return the fleet's result."""
        clusters = self._roster.clusters
        self._flags.checkpoint_agreed = False
        if self._history.is_behind:
            self._history.skip_vote()
            self._flags.failover_requested = False
            return VoteResult(FAILED, [[0.0] * len(values)] * clusters, self._roster.all_clusters)
        if self._failure.error is None and (error := self._gateway.wait_for_lease()) is not None:
            self._failure.record(error)
        local_outcome = self._group.cluster_min(outcome if self._failure.error is None else FAILED)
        quorum_id = self._history.quorum_id
        rows, repeat = self._run_vote(local_outcome, values)
        while repeat:  # the peers were still in the previous vote
            quorum_id = self._history.quorum_id
            self._steps.begin_repeated_vote()
            rows, repeat = self._run_vote(local_outcome, values)
        if rows is None:
            return self._tally([_Vote(FAILED, [0.0] * len(values))] * clusters, quorum_id)
        self._history.record_result(rows)
        votes = [unflatten(row, self._message(outcome, values)) for row in rows]
        if self.sequence_time_s is not None:
            self.sequence_times_s = tuple(vote.sequence_time_s or 0.0 for vote in votes)
        result = self._tally(votes, quorum_id)
        self.last_voters = result.present
        self.attachments.update({cluster: votes[cluster].attachment for cluster in result.present})
        return result

    def _message(self, code: int, values: list[float]) -> _Vote:
        return _Vote(code, values, self.attachment, self.sequence_time_s)

    def _tally(self, votes: list[_Vote], quorum_id: int) -> VoteResult:
        """Act on the votes that were cast in the quorum `quorum_id`, and return their result."""
        codes = [vote.code for vote in votes]
        worst = min(map(outcome_of, codes))
        self._flags.tally(codes)
        if quorum_id == self._history.quorum_id:  # otherwise a rendezvous has already handled these flags
            # A rendezvous before the next step keeps that step from failing when a cluster leaves.
            if worst == FAILED or any(map(is_leaving, codes)):
                self._steps.request_rendezvous()
            if any(map(has_joiner, codes)):
                self._steps.has_waiting_joiner = True
        present = tuple(cluster for cluster, code in enumerate(codes) if outcome_of(code) != ABSENT)
        return VoteResult(worst, [vote.values for vote in votes], present)

    def _run_vote(self, local_outcome: int, values: list[float]) -> tuple[list[list[float]] | None, bool]:
        """Exchange votes with the other clusters.

        Returns:
            `(rows, repeat)`. `rows` has each cluster's flattened message, or is None if no cluster received all votes.
            `repeat` is True if the caller must try again because some clusters were still in the previous vote.
        """
        self._history.begin_vote()
        rows = self._queue.submit(partial(self._exchange_votes, local_outcome, values)).wait()
        if self._group.cluster_min(int(rows is not None)):  # every gateway has received all votes
            return self._group.cluster_broadcast(rows), False
        self._steps.request_rendezvous()
        is_gateway = self._gateway.rail is not None
        by_rank = self._group.cluster_gather((rows if is_gateway else None, self._failure.lost))
        rows = next((votes for votes, _ in by_rank if votes is not None), None)
        if rows is not None or any(
            lost for _, lost in by_rank
        ):  # one has them, or no cluster can have committed
            return rows, False
        return self._steps.resolve_vote()  # asks at a rendezvous whether another cluster has received them

    def _exchange_votes(self, outcome: int, values: list[float]) -> list[list[float]] | None:
        rail = self._gateway.rail
        clusters = self._roster.clusters
        code = self._flags.encode(outcome)
        row = torch.tensor(flatten(self._message(code, values)), dtype=torch.float64)
        if rail is None:  # a placeholder, which `_run_vote` replaces with a gateway's result
            return [row.tolist()] * clusters
        if self._failure.error is not None:
            return None
        data = row.view(torch.uint8)
        try:
            received = rail.exchange("verdict", [data] * clusters, "control", [data.numel()] * clusters)
            received[self._roster.cluster] = data
            return [
                _read_vote(part, len(row), name)
                for part, name in zip(received, self._roster.names, strict=True)
            ]
        except ExchangeError as error:
            self._failure.record(error, lost=error.lost or outcome == FAILED)
            return None


def _read_vote(message: torch.Tensor, size: int, sender: str) -> list[float]:
    """Decode a vote of `size` numbers. An empty message stands for a cluster that is not in the quorum."""
    if not message.numel():
        return [float(ABSENT), *[0.0] * (size - 1)]
    row: list[float] = message.clone().view(torch.float64).tolist()
    if row[0] not in VALID_CODES:
        raise ExchangeError(f"corrupt vote from cluster {sender}: invalid outcome {row[0]:g}")
    return row
