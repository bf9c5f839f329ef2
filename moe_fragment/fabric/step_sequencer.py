"""Starts steps and asynchronous phases, and decides when the clusters must rendezvous first."""

from __future__ import annotations

from moe_fragment.coordination import FleetError
from moe_fragment.coordination.vote_history import VoteHistory
from moe_fragment.fabric.gateway import Gateway
from moe_fragment.fabric.intra_cluster import ClusterGroup
from moe_fragment.fabric.rendezvous import Rendezvous, Reports
from moe_fragment.fabric.roster import Roster
from moe_fragment.fabric.step_failure import StepFailure


class StepSequencer:
    """Tracks the current step. All ranks of the cluster must make the same calls."""

    def __init__(
        self,
        roster: Roster,
        group: ClusterGroup,
        gateway: Gateway,
        failure: StepFailure,
        history: VoteHistory,
        rendezvous: Rendezvous,
    ) -> None:
        self.step = 0
        """The step with which messages are tagged. It is 0 throughout an asynchronous phase."""
        self.has_waiting_joiner = False
        """Whether a cluster is waiting to join. Identical on all ranks in the quorum."""
        self._roster = roster
        self._group = group
        self._gateway = gateway
        self._failure = failure
        self._history = history
        self._rendezvous = rendezvous
        self._keeps_failure = False
        """Whether `update_membership` has run since the last `begin_step`, which must not forget its link failure."""
        self._async_quorum_id = -1

    @property
    def has_new_quorum(self) -> bool:
        """Whether a quorum has formed since the last `begin_async`."""
        return self._history.quorum_id != self._async_quorum_id

    def request_rendezvous(self) -> None:
        """Make the next step or phase start with a rendezvous."""
        self._rendezvous.is_due = True

    def begin_step(self, step: int) -> None:
        """Start `step`, after a rendezvous if one is due."""
        keeps_failure = self._keeps_failure
        self._keeps_failure = False
        self.step = step
        if self._history.is_behind:
            return
        if self._rendezvous.is_due or not keeps_failure:
            self._failure.clear()
        if self._rendezvous.is_due:
            self._rendezvous.run({"step": step})
        self._begin_exchanges()

    def update_membership(self, step: int) -> None:
        """Start `step` early. A link failure from now on still counts after the step's own `begin_step`."""
        self.begin_step(step)
        self._keeps_failure = True

    def begin_async(self, step: int) -> None:
        """Start an asynchronous phase on links that no earlier phase has used."""
        self._failure.clear()
        self.step = 0
        if self._rendezvous.is_due or not self.has_new_quorum:
            self._rendezvous.run({"step": step, "apart": True})
        self._async_quorum_id = self._history.quorum_id
        self._begin_exchanges()

    def admit_joiners(self, step: int, *, apart: bool) -> tuple[int, tuple[int, ...]]:
        """Rendezvous if one is due or a cluster is waiting. Return the start step and indices of the new members."""
        if self._history.is_behind:
            return step, ()
        self._rendezvous.apply_quorum()
        if apart and not self.has_new_quorum:  # asynchronous clusters merge without a vote
            is_stable = self._gateway.wait_for_lease() is None and self._gateway.is_stable
            if self._group.cluster_min(int(is_stable)) == 0:
                self.request_rendezvous()
        if not (self._rendezvous.is_due or self.has_waiting_joiner) or self._roster.clusters == 1:
            return step, ()
        self._failure.clear()
        self.step = step
        self.has_waiting_joiner = False
        report = {"step": step, "apart": True} if apart else {"step": step}
        return _admission(self._rendezvous.run(report, welcomes=True))

    def join(self) -> tuple[int, tuple[int, ...]]:
        """Wait until the fleet admits this cluster. Return the start step and indices of the new members."""
        return _admission(self._rendezvous.run({"joins": True}))

    def resolve_vote(self) -> tuple[list[list[float]] | None, bool]:
        """Rendezvous to decide the vote that was just interrupted. Return the result of `VoteHistory.resolve`."""
        vote_id = self._history.vote_id
        try:
            reports = self._rendezvous.run({"step": self.step, "undecided": self._history.can_repeat})
        except FleetError:
            return None, False  # the next step's rendezvous raises the same error
        return self._history.resolve(vote_id, list(reports.values()))

    def begin_repeated_vote(self) -> None:
        """Switch to the links that `resolve_vote` opened, so that the current step can vote again."""
        self._failure.error = None
        self._begin_exchanges()

    def _begin_exchanges(self) -> None:
        self._rendezvous.apply_quorum()
        self._history.begin_step()
        if self._gateway.rail is not None:
            self._gateway.rail.begin_step(self.step)


def _admission(reports: Reports) -> tuple[int, tuple[int, ...]]:
    """Return the lowest step among the clusters that are training, and the indices of the clusters that join."""
    step = min(report["step"] for report in reports.values() if "joins" not in report)
    joiners = tuple(cluster for cluster, report in reports.items() if "joins" in report)
    return step, joiners
