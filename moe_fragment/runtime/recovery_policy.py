"""What the fleet does when a cluster is lost or rejoins: continue without it, or wait and roll back."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

from moe_fragment.backends.base import BrokenChainError
from moe_fragment.checkpoint.progress import Progress
from moe_fragment.fabric import FleetError
from moe_fragment.fault_tolerance.rejoin import Rejoin
from moe_fragment.fault_tolerance.restore import StartListener
from moe_fragment.fault_tolerance.resume import NoCommonCheckpointError, Resume
from moe_fragment.observe.layout import WAITING
from moe_fragment.prose import join_names
from moe_fragment.replicas.policy import ReplicaPolicy
from moe_fragment.run_directory import read_failed_over, write_failed_over
from moe_fragment.runtime.context import RunContext
from moe_fragment.runtime.hooks import HookDispatcher
from moe_fragment.runtime.membership import MembershipTracker
from moe_fragment.runtime.optimizer_step import StepReport
from moe_fragment.runtime.saver import Saver
from moe_fragment.runtime.step import Step
from moe_fragment.runtime.stopping import StopControl
from moe_fragment.settings.batch_shares import split_batch
from moe_fragment.sync.data_assignment import DataAssignment
from moe_fragment.units import format_duration

_POLL_S = 0.5


class RecoveryPolicy(ABC):
    """Decides how training starts or resumes, and what happens when a cluster is lost or rejoins."""

    newcomers: Sequence[int] = ()
    """If this cluster has joined a running fleet, all clusters that were admitted at that time."""

    def __init__(
        self,
        context: RunContext,
        progress: Progress,
        hooks: HookDispatcher,
        saver: Saver,
        stops: StopControl,
        membership: MembershipTracker,
        listener: StartListener,
        data: DataAssignment,
    ) -> None:
        self._config = context.config
        self._rank = context.rank
        self._directory = context.directory
        self._fabric = context.fabric
        self._progress = progress
        self._hooks = hooks
        self._saver = saver
        self._stops = stops
        self._membership = membership
        self._listener = listener
        self._data = data
        self._checkpointer = saver.checkpointer
        self._state = saver.checkpointer.state

    @abstractmethod
    def start(self) -> None:
        """Set up the training state, including the step count and the data positions.

        The cluster starts a new run, resumes from a checkpoint, or rejoins a fleet that is already training.
        """

    @abstractmethod
    def admit(self) -> str:
        """Let waiting clusters rejoin the fleet.

        This can require a restart of the fleet, for example to assign pipeline layers to a new cluster. Return the
        reason for the restart, or an empty string if no restart is needed.
        """

    def admit_or_restart(self) -> None:
        """Let waiting clusters rejoin. If they cannot join during training, save and restart all clusters."""
        if reason := self.admit():
            self._stops.restart(reason)

    def run(self, steps: Callable[[], Iterator[Step]]) -> Iterator[Step]:
        """Yield the training steps that `steps()` produces.

        A subclass may roll training back to a checkpoint after a failure. It then calls `steps()` again to continue
        from that checkpoint.
        """
        return steps()

    def cluster_report(self, report: StepReport) -> StepReport:
        """Return the step report that this cluster should log.

        The default is `report` itself. Subclasses can override this method to adjust the loss or the token count.
        """
        return report

    def wait_for_experts(self) -> None:
        """Block until all experts that the next step needs are available.

        A lost cluster's experts become available when it rejoins, or when another cluster loads read-only copies.
        """
        return

    @property
    def _wait_limit_s(self) -> float:
        """How long training waits for a lost cluster: enough for a replacement to arrive and load the model."""
        fabric = self._config.fabric
        return fabric.join_timeout_s + fabric.load_timeout_s + (fabric.failover_after_s or 0.0)

    def _check_wait(self, started_s: float, absent: str) -> None:
        """Raise `FleetError` once the wait for the `absent` clusters is over. Collective over the cluster."""
        if self._fabric.cluster_min(int(time.monotonic() - started_s > self._wait_limit_s)):
            raise FleetError(
                f"cluster {absent} has not returned within {format_duration(self._wait_limit_s)} "
                "(fabric.join_timeout plus fabric.load_timeout); restart all clusters to resume"
            )


class ContinuePolicy(RecoveryPolicy):
    """Continues training without a lost cluster. When the cluster rejoins, it catches up from its peers."""

    def __init__(
        self,
        context: RunContext,
        progress: Progress,
        hooks: HookDispatcher,
        saver: Saver,
        stops: StopControl,
        membership: MembershipTracker,
        listener: StartListener,
        data: DataAssignment,
        replicas: ReplicaPolicy,
    ) -> None:
        super().__init__(context, progress, hooks, saver, stops, membership, listener, data)
        self._replicas = replicas

    def start(self) -> None:
        config = self._config
        self._rejoin = Rejoin(config, self._checkpointer, self._listener)
        if not self._fabric.is_late_joiner:
            self._progress.restore(Resume(config, self._checkpointer, self._listener).run())
            self._data.resume()
            return
        self._progress.restore(self._rejoin.join())
        self.newcomers = self._rejoin.newcomers
        self._data.join(self._rejoin.members, self.newcomers)

    def wait_for_experts(self) -> None:
        fabric = self._fabric
        step = self._progress.step
        logged = ""
        self._replicas.update(self._progress)
        started_s = time.monotonic()
        while problem := self._replicas.problem:
            self._membership.record_lost_clusters(step, "training waits for it")
            if not logged:
                self._state.sync.cancel_in_flight()  # so that the cluster can be admitted when it returns
                self._saver.save_once(scheduled=False)
            absent = join_names(
                name for index, name in enumerate(fabric.names) if index not in fabric.present
            )
            message = f"saved step {step} and waiting for cluster {absent}, because {problem}"
            if message != logged:
                self._hooks.log_event(WAITING, message)
                logged = message
            self._check_wait(started_s, absent)
            time.sleep(_POLL_S)
            with fabric.commit_scope(step) as scope:
                scope.vote()
            self._stops.stop_if_requested()
            self._stops.stop_for_change(can_train=False)
            if fabric.has_waiting_joiner and not self._can_admit:  # only further steps could change that
                self._stops.restart("a cluster has returned during an unfinished outer step or catch-up")
            self.admit_or_restart()
            self._replicas.update(self._progress)

    @property
    def _can_admit(self) -> bool:
        """Return whether a cluster may join the fleet now.

        Joining must wait while an outer step is in progress, or while a cluster that joined earlier is still catching
        up.
        """
        return not (self._state.sync.in_flight or self._fabric.filter_present(self._fabric.catching_up))

    def admit(self) -> str:
        attempts = self._config.fabric.max_retries + 1
        for _ in range(attempts if self._can_admit else 0):
            self._admit_once()
            if not self._data.needs_agreement:
                break
        if self._data.needs_agreement:
            raise FleetError(
                f"the clusters failed {attempts} times to divide the remaining samples (fabric.max_retries is "
                f"{attempts - 1}); restart this cluster to rejoin"
            )
        return self._rejoin.rollback_reason

    def _admit_once(self) -> None:
        sync = self._state.sync
        progress = self._progress
        step, joining = sync.rendezvous(progress.step)
        has_joined = bool(joining) and self._send_state(joining, step)
        if sync.must_restart or self._data.needs_agreement:
            sync.start(progress.step)
            self._membership.record_lost_clusters(progress.step)
            self._data.agree()
        if has_joined:
            self._replicas.wait_until_ready(joining)

    def _send_state(self, joining: Sequence[int], step: int) -> bool:
        """Send the training state to the clusters in `joining`, and return whether they rejoined successfully.

        `step` is the step at which they resume. With asynchronous sync, this cluster may already be at a later step.
        """
        names = [self._fabric.names[cluster] for cluster in joining]
        subject = f"cluster {join_names(names)}"
        self._membership.record_joining(joining)
        self._data.admit(self._fabric.present, joining)
        try:
            self._rejoin.admit(step, joining, self._progress)
        except FleetError as error:
            self._fabric.request_rendezvous()
            self._replicas.admit(step, ())
            self._hooks.log_event("not_joined", f"{subject} could not rejoin: {error}", step)
            return False
        self._replicas.admit(step, joining)
        self._hooks.log_event("joined", f"{subject} joined at step {step + 1}", step)
        self._membership.report_change(joined=names)
        return True


class RollbackPolicy(RecoveryPolicy):
    """Waits for a lost stage of a cross-cluster pipeline, then rolls all stages back to their latest common checkpoint.

    The surviving processes keep running. The fleet restarts only if no common checkpoint is left, or to repartition
    the layers: when the survivors take over a lost cluster's layers, or when a cluster joins a pipeline that started
    without it.
    """

    def start(self) -> None:
        self._saver.has_valid_state = False
        if self._fabric.is_late_joiner:
            self._progress.step = self._fabric.join()[0]
        else:
            self._restore()

    def run(self, steps: Callable[[], Iterator[Step]]) -> Iterator[Step]:
        while True:
            while not self._saver.has_valid_state:
                self._wait_and_roll_back()
            try:
                if self._progress.step == 0:
                    self._saver.save()  # the first rollback target
                yield from steps()
                return
            except BrokenChainError:
                for name in self._lost_stages():
                    self._membership.report_lost(name, "the pipeline waits for it", self._progress.step)
                self._saver.tracker.finish()
                if not self._saver.is_saved:  # a preempted cluster has saved this step too
                    self._saver.write_checkpoint(scheduled=False)
                self._saver.has_valid_state = False

    def admit(self) -> str:
        _, joining = self._fabric.rendezvous(self._progress.step)
        stages = self._state.essential_clusters
        directory = self._directory
        if new := [self._fabric.names[cluster] for cluster in joining if cluster not in stages]:
            if self._rank.is_first:
                write_failed_over(
                    directory, [name for name in read_failed_over(directory) if name not in new]
                )
            return f"cluster {join_names(new)} has joined and needs layers"
        if joining and self._saver.has_valid_state:
            raise BrokenChainError(
                "the cross-cluster pipeline cannot continue from its current state: one cluster restarted while "
                "the others were still training"
            )
        return ""

    def cluster_report(self, report: StepReport) -> StepReport:
        """Return the report to log on this cluster, with the loss that the pipeline's last stage computed.

        All clusters process the same tokens, so each logs an equal share of the token count.
        """
        parts = split_batch(report.tokens, [1] * len(report.contributors))
        return replace(
            report,
            cluster_tokens=parts[report.contributors.index(self._fabric.cluster)],
            cluster_loss=report.loss,
        )

    def _lost_stages(self) -> list[str]:
        stages = self._state.essential_clusters
        return [self._fabric.names[cluster] for cluster in stages if cluster not in self._fabric.present]

    def _wait_and_roll_back(self) -> None:
        step = self._progress.step
        lost = self._lost_stages()
        started_s = time.monotonic()
        while self._lost_stages():
            self._check_wait(started_s, join_names(self._lost_stages()))
            time.sleep(_POLL_S)
            with self._fabric.commit_scope(step) as scope:
                scope.vote()
            self._stops.stop_if_requested()
            self.admit_or_restart()
        try:
            self._restore()
        except NoCommonCheckpointError as error:
            self._stops.restart(str(error))
        except FleetError:
            self._fabric.request_rendezvous()
            self._fabric.begin_step(step)
            if not self._lost_stages():
                raise
        else:
            self._hooks.log_event(
                "joined", f"the pipeline that paused at step {step} has all its stages again"
            )
            self._membership.report_change(joined=lost)
            self._saver.tracker.back_up(self._progress.step)

    def _restore(self) -> None:
        """Load the latest checkpoint that every stage of the cross-cluster pipeline has saved."""
        state = self._state
        progress = Resume(self._config, self._checkpointer, self._listener).run(
            has_trained=self._progress.step > 0
        )
        self._progress.restore(progress)
        self._data.resume()
        if self._rank.is_first:
            idle = [name for name in self._fabric.names if name not in state.info.pipeline_layers]
            if idle != [*read_failed_over(self._directory)]:
                write_failed_over(self._directory, idle)
        self._saver.has_valid_state = True
        self._membership.reset()
