"""Rendezvous: the clusters agree through the coordinator on the current members (the quorum) and open new links.

This happens at startup, after a failed step, and when a cluster is lost or wants to join.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from moe_fragment.coordination import FleetError, Quorum
from moe_fragment.coordination.vote_history import VoteHistory
from moe_fragment.fabric.gateway import Gateway
from moe_fragment.fabric.intra_cluster import ClusterGroup
from moe_fragment.fabric.listener import PeerUnreachableError
from moe_fragment.fabric.rails import ExchangeError
from moe_fragment.fabric.roster import Roster
from moe_fragment.fabric.step_failure import StepFailure

_ADMISSION_TIMEOUT_S = 7 * 24 * 3600.0
"""How long a joining cluster waits for admission: a week, because some sync strategies rendezvous only rarely."""
Reports = Mapping[int, dict[str, Any]]
"""The state that each cluster submitted to a rendezvous, by cluster index in ascending order."""


class Rendezvous:
    """Forms quorums and exchanges values through the coordinator. `StepSequencer` decides when a quorum forms.

    Args:
        rail: the index of this rank's rail. The gateway of rail 0 represents the cluster at the coordinator.
        on_interrupted_vote: called before a rendezvous that must decide an interrupted vote.
    """

    def __init__(
        self,
        roster: Roster,
        group: ClusterGroup,
        gateway: Gateway,
        failure: StepFailure,
        history: VoteHistory,
        *,
        rail: int,
        join_timeout_s: float,
        quorum_timeout_s: float,
        on_interrupted_vote: Callable[[], None],
    ) -> None:
        self.is_due = True
        """Whether a rendezvous must precede the next exchange. Identical on all ranks of this cluster."""
        self._roster = roster
        self._group = group
        self._gateway = gateway
        self._failure = failure
        self._history = history
        self._rail = rail
        self._join_timeout_s = join_timeout_s
        self._quorum_timeout_s = quorum_timeout_s
        self._on_interrupted_vote = on_interrupted_vote
        self._link_setup_failed = False
        """Whether link setup failed after the last rendezvous."""

    def run(self, report: dict[str, Any], *, welcomes: bool = False) -> Reports:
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
        is_undecided = "undecided" in report
        with self._group.clock.waiting():
            self._close_links(is_undecided)
            quorum = self._agree_on_quorum(report, welcomes)
            if quorum is None:  # the fabric is not connected to a coordinator
                self.is_due = False
                return {}
            names = self._roster.names
            reports = dict(sorted((names.index(name), peer) for name, peer in quorum.reports.items()))
            _check_same_step(reports, names)
            self.is_due = False
            self._history.begin_quorum(quorum.number)
            self._roster.stage_quorum(tuple(reports), dict(quorum.gone))
            if not is_undecided:
                self.apply_quorum()
            self._open_links(quorum, tuple(reports))
            return reports

    def apply_quorum(self) -> None:
        """Let the latest quorum take effect, now that this cluster has caught up with its peers."""
        self._history.stop_skipping()
        self._roster.apply_quorum()

    def _close_links(self, is_undecided: bool) -> None:
        if self._gateway.rail is not None:
            self._gateway.rail.close()  # peers blocked on this cluster fail and join the rendezvous
        if is_undecided:
            self._on_interrupted_vote()
        self._gateway.hang_up_mailboxes()

    def _agree_on_quorum(self, report: dict[str, Any], welcomes: bool) -> Quorum | None:
        ranks = self._group.cluster_gather((self._failure.unreachable, self._link_setup_failed))
        self._failure.unreachable = sorted({name for missed, _ in ranks for name in missed})
        self._link_setup_failed = any(failed for _, failed in ranks)
        request = {**report, **self._history.report()}
        result: list[Quorum] = []
        self._group.run_on_all_ranks(self._request_quorum, request, welcomes, result)
        return self._group.cluster_broadcast(result[0] if result else None)

    def _request_quorum(self, report: dict[str, Any], welcomes: bool, result: list[Quorum]) -> None:
        if self._gateway.member is None or self._rail:
            return
        joins = "joins" in report
        quorum = self._gateway.member.client.rendezvous(
            report,
            _ADMISSION_TIMEOUT_S if joins else self._quorum_timeout_s,
            joins=joins,
            welcomes=welcomes,
            least=self._roster.min_clusters,
            misses=self._failure.unreachable,
            gives_up=self._link_setup_failed,
        )
        result.append(quorum)
        assert self._gateway.rail is not None
        time.sleep(self._gateway.rail.emulated_round_trip_s)

    def _open_links(self, quorum: Quorum, members: tuple[int, ...]) -> None:
        self._failure.unreachable = []
        self._link_setup_failed = False
        try:
            self._gateway.open_links(quorum, members)
        except PeerUnreachableError as error:  # the step fails like any other
            self._failure.unreachable = [self._roster.names[cluster] for cluster in error.peers]
            self._link_setup_failed = True
            self._failure.record(ExchangeError(f"link setup failed after the rendezvous: {error}"))

    def gather(self, key: str, value: Any, *, kept: bool, among: Sequence[str]) -> list[Any]:
        """All-gather one value per cluster. Unless the result is `kept`, `key` is scoped to the current quorum."""
        values: list[Any] = []
        self._group.run_on_all_ranks(self._gather, key, value, kept, among, values)
        return self._group.cluster_broadcast(values)

    def _gather(self, key: str, value: Any, kept: bool, among: Sequence[str], values: list[Any]) -> None:
        if self._gateway.member is None or self._rail:
            return
        among = among or [self._roster.names[cluster] for cluster in self._roster.present]
        result = self._gateway.member.client.all_gather(
            key if kept else f"{key} after meeting {self._history.quorum_id}",
            value,
            self._join_timeout_s,
            among=among,
            kept=kept,
            lacks=f"did not report its {key}",
            setting="fabric.join_timeout",
        )
        values += [result[name] for name in among if name in result]


def _check_same_step(reports: Reports, names: Sequence[str]) -> None:
    """Raise FleetError if the clusters that train synchronously report different steps."""
    steps = {
        cluster: peer["step"]
        for cluster, peer in reports.items()
        if peer.keys().isdisjoint(("undecided", "apart", "joins"))
    }
    if len(set(steps.values())) > 1:
        details = " and ".join(
            f"{names[cluster]} has completed {step} steps" for cluster, step in steps.items()
        )
        raise FleetError(f"the clusters are not at the same step: {details}; restart all clusters")
