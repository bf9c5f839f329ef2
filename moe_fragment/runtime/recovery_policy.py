"""What the fleet does when a cluster is lost or rejoins: continue without it, or wait and roll back."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from moe_fragment.backends.base import BrokenChainError
from moe_fragment.catalog.pieces import Catalog
from moe_fragment.checkpoint.progress import Progress
from moe_fragment.fabric import FleetError
from moe_fragment.fault_tolerance.rejoin import Rejoin
from moe_fragment.fault_tolerance.resume import Resume
from moe_fragment.observe.layout import GONE, WAITING
from moe_fragment.run_directory import read_failed_over, write_failed_over
from moe_fragment.runtime.optimizer_step import StepReport
from moe_fragment.runtime.step import Step
from moe_fragment.settings.fleet import split_batch
from moe_fragment.units import format_duration

if TYPE_CHECKING:
    from moe_fragment.runtime.loop import TrainLoop

_POLL_S = 0.5


class RecoveryPolicy(ABC):
    """Decides how training starts or resumes, and what happens when a cluster is lost or rejoins."""

    has_valid_state = True
    """Whether the model's state corresponds to the loop's step count, so that a checkpoint may be saved."""
    newcomers: Sequence[int] = ()
    """If this cluster has joined a running fleet, all clusters that were admitted at that time."""

    def __init__(self, loop: TrainLoop) -> None:
        self._loop, self._fleet, self._fabric = loop, loop.fleet, loop.fleet.fabric
        self._present = self._fabric.all_clusters

    @abstractmethod
    def start(self) -> Progress:
        """Set up the training state, and return the step count and data positions to start from.

        The cluster starts a new run, resumes from a checkpoint, or rejoins a fleet that is already training.
        """

    @abstractmethod
    def admit(self) -> str:
        """Let waiting clusters rejoin the fleet.

        This can require a restart of the fleet, for example to assign pipeline layers to a new cluster. Return the
        reason for the restart, or an empty string if no restart is needed.
        """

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

    def report(self, kind: str, message: str) -> None:
        """Log an event that was caused by a cluster leaving or joining.

        Any newly lost clusters are logged first, so that the cause precedes the effect in the log.
        """
        self.record_lost_clusters(self._loop.progress.step)
        self._fleet.log_event(kind, message)

    def record_lost_clusters(self, step: int, consequence: str = "training continues without it") -> None:
        """Log each cluster that was lost since the last call, and rewind its data position.

        The position goes back to the last completed outer step, because the cluster's later updates were never synced.
        The text `consequence` is appended to the log message.
        """
        if self._fabric.present == self._present:
            return
        progress, pushed = self._loop.progress, self._loop.executor.sync.merged_positions()
        for cluster in self._present:
            if cluster not in self._fabric.present:
                name = self._fabric.names[cluster]
                self._report_lost(name, consequence, step)
                progress.consumed_by[name] = (
                    progress.merged_by.get(name, 0) if pushed is None else pushed[cluster]
                )
        self._present = self._fabric.present
        self._loop.merge_failures.reset()

    @property
    def _wait_limit_s(self) -> float:
        """How long training waits for a lost cluster: enough for a replacement to arrive and load the model."""
        fabric = self._fleet.config.fabric
        return fabric.join_timeout_s + fabric.load_timeout_s + (fabric.adopt_after_s or 0.0)

    def _check_wait(self, started_s: float, absent: str) -> None:
        """Raise `FleetError` once the wait for the `absent` clusters is over. Collective over the cluster."""
        if self._fabric.cluster_min(int(time.monotonic() - started_s > self._wait_limit_s)):
            raise FleetError(
                f"cluster {absent} has not returned within {format_duration(self._wait_limit_s)} "
                "(fabric.join_timeout plus fabric.load_timeout); restart all clusters to resume"
            )

    def _report_lost(self, name: str, consequence: str, step: int) -> None:
        cause = self._fabric.lost_clusters.get(name, "it missed the rendezvous")
        state, experts = self._loop.state, self._fleet.config.experts
        has_lost_experts = not state.info.pipeline_layers and any(
            set(held[self._fabric.names.index(name)]).difference(
                *(held[peer] for peer in self._fabric.present)
            )
            for held in state.placement.layers.values()
        )
        self._fleet.log_event(
            GONE,
            f"cluster {name} is gone ({cause}); {consequence}",
            step,
            cluster=name,
            masked=has_lost_experts and experts.masks_lost_experts,
            stale=has_lost_experts and not state.info.frozen_experts,
        )
        self._report_membership(lost=[name])

    def _report_membership(self, joined: Sequence[str] = (), lost: Sequence[str] = ()) -> None:
        for callback in self._fleet.callbacks:
            callback.on_membership_change(list(joined), list(lost))

    # The next four methods implement `restore.StartListener`.

    def check_start(self, resumed_step: int | None) -> None:
        for callback in self._fleet.callbacks:
            callback.check_start(resumed_step)

    def post_start(self, resumed_step: int | None) -> None:
        self._fleet._start_callbacks(resumed_step)

    def post_commit(self, step: int, catalog: Catalog) -> None:
        self._fleet._uploads.start(step, self._loop.checkpointer.identity, catalog)

    def log_event(self, kind: str, message: str, step: int, **fields: Any) -> None:
        self._fleet.log_event(kind, message, step, **fields)


class ContinuePolicy(RecoveryPolicy):
    """Continues training without a lost cluster. When the cluster rejoins, it catches up from its peers."""

    def start(self) -> Progress:
        loop, config = self._loop, self._fleet.config
        self._rejoin = Rejoin(config, loop.checkpointer, self, loop.executor.catch_up)
        if not self._fabric.is_late_joiner:
            return Resume(config, loop.checkpointer, self).run()
        progress = self._rejoin.join()
        self.newcomers = self._rejoin.newcomers
        return progress

    def wait_for_experts(self) -> None:
        loop, fabric, step, logged = self._loop, self._fabric, self._loop.progress.step, ""
        loop.replicas.update(loop.progress)
        started_s = time.monotonic()
        while problem := loop.replicas.problem:
            self.record_lost_clusters(step, "training waits for it")
            if not logged:
                loop.save_once(scheduled=False)
            absent = " and ".join(
                name for index, name in enumerate(fabric.names) if index not in fabric.present
            )
            if (
                message := f"saved step {step} and waiting for cluster {absent}, because {problem}"
            ) != logged:
                self._fleet.log_event(WAITING, logged := message)
            self._check_wait(started_s, absent)
            time.sleep(_POLL_S)
            with fabric.commit_scope(step) as scope:
                scope.vote()
            loop.stop_if_requested()
            loop.stop_for_change(can_train=False)
            if fabric.has_waiting_joiner and not self._can_admit:  # only further steps could change that
                loop.restart("a cluster has returned during an unfinished outer step or catch-up")
            loop.admit()
            loop.replicas.update(loop.progress)

    @property
    def _can_admit(self) -> bool:
        """Return whether a cluster may join the fleet now.

        Joining must wait while an outer step is in progress, or while a cluster that joined earlier is still catching
        up.
        """
        return not (
            self._loop.executor.sync.in_flight or self._fabric.filter_present(self._fabric.catching_up)
        )

    def admit(self) -> str:
        fabric, sync, progress = self._fabric, self._loop.executor.sync, self._loop.progress
        if self._can_admit:
            is_asynchronous = self._fleet.config.sync.is_asynchronous
            step, joining = fabric.rendezvous(progress.step, apart=is_asynchronous)
            has_joined = bool(joining) and self._send_state(joining, step)
            if is_asynchronous and fabric.has_new_quorum:
                sync.start(progress.step)
                self.record_lost_clusters(progress.step)
            if has_joined:
                self._loop.replicas.wait_until_ready(joining)
        return self._rejoin.rollback_reason

    def _send_state(self, joining: Sequence[int], step: int) -> bool:
        """Send the training state to the clusters in `joining`, and return whether they rejoined successfully.

        `step` is the step at which they resume. With asynchronous sync, this cluster may already be at a later step.
        """
        loop, names = self._loop, [self._fabric.names[cluster] for cluster in joining]
        subject = f"cluster {' and '.join(names)}"
        self._present = tuple(sorted({*self._present, *joining}))
        loop.merge_failures.reset()
        try:
            self._rejoin.admit(step, joining, loop.progress)
        except FleetError as error:
            self._fabric.request_rendezvous()
            loop.replicas.admit(step, ())
            self.log_event("not_joined", f"{subject} could not rejoin: {error}", step)
            return False
        loop.replicas.admit(step, joining)
        self.log_event("joined", f"{subject} joined at step {step + 1}", step)
        self._report_membership(joined=names)
        return True


class RollbackPolicy(RecoveryPolicy):
    """Waits for a lost stage of a cross-cluster pipeline, then rolls all stages back to their latest common checkpoint.

    The surviving processes keep running. The fleet restarts only to repartition the layers: when the survivors take
    over a lost cluster's layers, or when a cluster joins a pipeline that started without it.
    """

    has_valid_state = False

    def start(self) -> Progress:
        return Progress(self._fabric.join()[0]) if self._fabric.is_late_joiner else self._restore()

    def run(self, steps: Callable[[], Iterator[Step]]) -> Iterator[Step]:
        loop = self._loop
        while True:
            while not self.has_valid_state:
                self._wait_and_roll_back()
            try:
                if loop.progress.step == 0:
                    loop.save()  # the first rollback target
                yield from steps()
                return
            except BrokenChainError:
                for name in self._lost_stages():
                    self._report_lost(name, "the pipeline waits for it", loop.progress.step)
                loop.saves.finish()
                if not loop.is_saved:  # a preempted cluster has saved this step too
                    loop.write_checkpoint(scheduled=False)
                self.has_valid_state = False

    def admit(self) -> str:
        _, joining = self._fabric.rendezvous(self._loop.progress.step)
        stages, directory = self._loop.state.essential_clusters, self._fleet.directory
        if new := [self._fabric.names[cluster] for cluster in joining if cluster not in stages]:
            if self._fleet.rank.is_first:
                write_failed_over(
                    directory, [name for name in read_failed_over(directory) if name not in new]
                )
            return f"cluster {' and '.join(new)} has joined and needs layers"
        if joining and self.has_valid_state:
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
        stages = self._loop.state.essential_clusters
        return [self._fabric.names[cluster] for cluster in stages if cluster not in self._fabric.present]

    def _wait_and_roll_back(self) -> None:
        loop, step, lost = self._loop, self._loop.progress.step, self._lost_stages()
        started_s = time.monotonic()
        while self._lost_stages():
            self._check_wait(started_s, " and ".join(self._lost_stages()))
            time.sleep(_POLL_S)
            with self._fabric.commit_scope(step) as scope:
                scope.vote()
            loop.stop_if_requested()
            loop.admit()
        try:
            loop.progress = self._restore()
        except FleetError:
            self._fabric.request_rendezvous()
            self._fabric.begin_step(step)
            if not self._lost_stages():
                raise
        else:
            self._fleet.log_event(
                "joined", f"the pipeline that paused at step {step} has all its stages again"
            )
            self._report_membership(joined=lost)
            loop.saves.back_up(loop.progress.step)

    def _restore(self) -> Progress:
        """Load the latest checkpoint that every stage of the cross-cluster pipeline has saved."""
        fleet, state = self._fleet, self._loop.state
        progress = Resume(fleet.config, self._loop.checkpointer, self).run(
            has_trained=self._loop.progress.step > 0
        )
        # Layers from an older backup come with an older data position.
        positions = self._fabric.gather("read", progress.consumed_by)
        progress.consumed_by = {
            name: max(other.get(name, 0) for other in positions)
            for position in positions
            for name in position
        }
        progress.consumed = progress.consumed_by.get(fleet.rank.cluster, progress.consumed)
        if fleet.rank.is_first:
            idle = [name for name in self._fabric.names if name not in state.info.pipeline_layers]
            if idle != [*read_failed_over(fleet.directory)]:
                write_failed_over(fleet.directory, idle)
        self.has_valid_state, self._present = True, self._fabric.present
        return progress
