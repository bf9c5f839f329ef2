"""Supervises the ranks of one cluster for `moe-fragment join`: restarts, preemption, and the end of the run."""

from __future__ import annotations

import contextlib
import math
import signal
import subprocess
import time
from collections import Counter
from collections.abc import Callable

from moe_fragment.coordination import FleetError, is_fleet_training, is_fleet_training_in_store
from moe_fragment.coordination.object_store import is_store
from moe_fragment.launch.completion import ScriptAttempt, has_finished
from moe_fragment.launch.exit_record import ExitKind
from moe_fragment.launch.finished_run import FinishedRun
from moe_fragment.launch.interruption import RETRY_NOTE, find_interruption
from moe_fragment.launch.job_step import ABORTED, PREEMPTED, JobStepState
from moe_fragment.launch.monitor import RunMonitor
from moe_fragment.launch.preemption import AFTER_OUTER_STEP, NOW, STAY, ClusterLeftError, PreemptionNotice
from moe_fragment.launch.preflight import LaunchError
from moe_fragment.launch.processes import (
    Launcher,
    ShutdownHandler,
    mark_not_training,
    stop,
)
from moe_fragment.launch.progress import ProgressLine
from moe_fragment.launch.replacement import Instance
from moe_fragment.launch.restart_policy import BAD_INPUT, RestartPolicy
from moe_fragment.run_directory import (
    pop_restart_request,
    read_change_stop,
    restart_request_time,
    saved_steps,
)
from moe_fragment.schema import ConfigError
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.units import format_duration

_POLL_S = 0.5
KILL_S = 1.0
MULTINODE_KILL_S = 10.0
"""Seconds of the grace period reserved for killing remaining processes, on one host and on several hosts."""
_SLURM_OUTER_STEP_WAIT_S = 15.0
"""Longest wait for an outer step once Slurm preempts the job. By default, Slurm kills the job 30 s later."""
_MAX_INTERRUPTIONS = 10
"""How often a cluster starts again after losing its peers, without saving a newer checkpoint in between."""


class RankInputError(ConfigError):
    """A cluster has exited because of invalid input. `recorded` has its error messages, without any other output."""

    def __init__(self, launcher: Launcher) -> None:
        super().__init__(launcher.failure_report())
        self.recorded = "\n".join(record.message for record in launcher.exit_records() if record.is_error)


class ClusterSupervisor:
    """Starts one cluster, restarts it after a failure, and stops it gracefully on a termination signal.

    `address` is where the clusters find each other: the coordinator's `host:port`, or the URL of an object store.
    """

    def __init__(
        self,
        config: FleetConfig,
        cluster: str,
        address: str,
        progress: ProgressLine | None,
        notice_s: float,
        *,
        multinode: bool,
    ) -> None:
        self._config = config
        self._cluster = cluster
        self._address = address
        self._progress = progress
        self._notice_s = notice_s
        self._multinode = multinode
        self._directory = config.run_directory / cluster
        self._notice = PreemptionNotice(self._directory)
        self._request = STAY
        self._job_step = JobStepState(self._directory)
        self._job_step.write(ABORTED)  # a killed job may have left `PREEMPTED`
        topology = config.fleet()
        self._is_on_platform = topology.clusters[topology.index(cluster)].is_on_platform
        self._external_error = ClusterLeftError if self._is_on_platform else LaunchError
        """The type of error for an exit that a preemption or another cluster has caused."""
        self.instance = Instance(cluster, address, config.fabric.heartbeat_timeout_s)
        self.finished_run = FinishedRun(config, cluster, address)
        self.is_preempted = False
        """Whether Slurm or another node has announced a preemption."""
        self.was_interrupted = False
        """Whether the last `run` ended because the cluster lost its peers."""
        self._interruptions: Counter[int] = Counter()
        """The number of such ends, by the step of the newest checkpoint at the time."""
        self._restart_requested_at = math.inf

    @property
    def is_complete(self) -> bool:
        """Whether the cluster has finished the run."""
        return has_finished(self._config, self._cluster)

    def wait_for_fleet_exit(self) -> None:
        """Wait until the other clusters have exited too, so that the whole fleet restarts together.

        They may start again between two polls. A fleet that has started since the restart request ends the wait too.
        """
        deadline_s = time.monotonic() + self._config.fabric.quorum_timeout_s
        while self._is_fleet_running(self._restart_requested_at) and time.monotonic() < deadline_s:
            time.sleep(_POLL_S)

    def run(self, start_cluster: Callable[[str], Launcher], shutdown: ShutdownHandler) -> bool:
        """Run the cluster until all its processes have exited.

        Return True if the training processes asked for all clusters to be restarted. For example, a cluster needs such
        a restart to join a pipeline that is already running. Also return True if the cluster `was_interrupted`.
        """
        config = self._config
        name = self._cluster
        self.was_interrupted = False
        shutdown.install()
        if self.finished_run.check():
            return False
        if not is_store(self._address):
            if self._progress is not None:
                self._progress.wait(f"connecting to the coordinator at {self._address}")
            is_fleet_training(self._address, config.fabric.exchange_timeout_s)  # raises if unreachable
        self._report(f"starting cluster {name}; its output is in {self._directory}/launcher.log")
        script = ScriptAttempt(config, [name]) if config.script else None
        launchers = [start_cluster(name)]
        frozen_s = config.fabric.heartbeat_timeout_s
        policy = RestartPolicy(
            launchers, start_cluster, 0, frozen_s=frozen_s, report=self._report, script=script
        )
        monitor = (
            RunMonitor(config.run_directory, (name,), self._progress, sync_every=config.sync.every)
            if self._progress
            else None
        )
        ended = None
        preempted_at_s: float | None = None
        shutdown.has_work_to_save = lambda: preempted_at_s is not None or launchers[0].is_training
        shutdown.graceful_stop = self._on_first_signal
        try:
            while launchers[0].process.poll() != 0:
                time.sleep(_POLL_S)
                if monitor is not None:
                    monitor.refresh(launchers)
                launcher = launchers[0]
                preempted_at_s = preempted_at_s or shutdown.requested_at_s
                # This does not count as a signal, so that Slurm's later SIGTERM to this process does not kill a save.
                if preempted_at_s is None and self._job_step.read() == PREEMPTED:
                    self.is_preempted = True
                    if not launcher.is_training:
                        return False
                    preempted_at_s = time.monotonic()
                if preempted_at_s is not None:
                    self._preempt(launcher, time.monotonic() - preempted_at_s)
                    continue
                if not launcher.started_training and self.finished_run.poll():
                    return False
                if launcher.process.poll() and launcher is not ended:
                    ended = launcher
                    self.instance.check_not_replaced(launcher)
                    if self._accept_restart_request():
                        return True
                    if script and script.failed_after_training(launcher):
                        raise _failure(launcher)
                    if self.finished_run.check():
                        return False
                    is_fleet_running = self._is_fleet_running()
                    self.was_interrupted = self._retries_interruption(launcher, is_fleet_running)
                    if self.was_interrupted:
                        return True
                    if not is_fleet_running:
                        raise _failure(launcher)
                    mark_not_training(self._directory)
                if (failed := policy.poll()) is not None:
                    raise _failure(failed)
        finally:
            shutdown.graceful_stop = None
            self._terminate(launchers[0])
        if not (preempted_at_s or shutdown.requested_at_s or self.is_complete or config.train.is_diagnostic):
            if self._accept_restart_request():
                return True
            if read_change_stop(self._directory) is not None:
                return False
            fix = (
                "this job restarts" if self._is_on_platform else "restart every cluster with the same command"
            )
            raise self._external_error(
                f"run {config.name} stopped early: either its launcher has stopped the fleet, or another cluster "
                f"has left and the fleet cannot continue without it; {fix}"
            )
        return False

    def _accept_restart_request(self) -> bool:
        """Return whether the ranks have asked to restart all clusters. If so, report and remove the request."""
        self._restart_requested_at = restart_request_time(self._directory) or math.inf
        reason = pop_restart_request(self._directory)
        if reason:
            self._report(f"{reason}; restarting all clusters")
        return bool(reason)

    def _retries_interruption(self, launcher: Launcher, is_fleet_running: bool) -> bool:
        """Decide whether a failed cluster starts again because it had lost its peers, and report it if so.

        If it exited instead, the replacement of a preempted peer would wait for it, and a platform would count the
        exit against its few retries.
        """
        reason = find_interruption(launcher.exit_records())
        if not reason or launcher.process.returncode == BAD_INPUT:
            return False
        # `RestartPolicy` restarts a member of a running fleet. Only a platform brings back a fleet that has collapsed.
        if launcher.started_training and (is_fleet_running or not self._is_on_platform):
            return False
        step = max(saved_steps(self._directory), default=0)
        self._interruptions[step] += 1
        if self._interruptions[step] > _MAX_INTERRUPTIONS:
            return False
        launcher.note(RETRY_NOTE, ExitKind.RETRYING)
        self._report(f"cluster {self._cluster} starts again: {reason}")
        return True

    def _on_first_signal(self) -> None:
        """On a platform, ignore further signals: a preemption notice and the shutdown that follows each send one."""
        if self._is_on_platform:
            for number in (signal.SIGTERM, signal.SIGHUP):
                signal.signal(number, signal.SIG_IGN)

    def _is_fleet_running(self, started_before: float = math.inf) -> bool:
        """Return whether there is a running fleet to rejoin. Assume that there is if the coordinator is unreachable."""
        if self._is_needed:
            return False
        try:
            if is_store(self._address):
                heartbeat_timeout_s = self._config.fabric.heartbeat_timeout_s
                return is_fleet_training_in_store(self._address, heartbeat_timeout_s, started_before)
            return is_fleet_training(self._address, 1.0, started_before)
        except FleetError:
            return True

    @property
    def _is_needed(self) -> bool:
        """Whether the fleet cannot continue without this cluster."""
        return self._config.min_clusters == len(self._config.fleet().names)

    def _preempt(self, launcher: Launcher, elapsed_s: float) -> None:
        """Ask the cluster to save a checkpoint and exit. Call this repeatedly until the cluster has exited.

        `elapsed_s` is the time since the termination signal. At first, the cluster may train until its next outer step.
        After at most half of the grace period, it is told to stop at the end of the current training step, and to give
        up any wait for other clusters.

        Raises:
            LaunchError: the cluster failed, or the grace period has expired.
        """
        if launcher.process.poll():
            raise _failure(launcher, self._external_error)
        if elapsed_s > self._notice_s - (MULTINODE_KILL_S if self._multinode else KILL_S):
            work = "save, upload" if self._config.remote_storage_path else "save"
            steps = saved_steps(self._directory)
            saved = f" Its disk has step {steps[-1]}." if steps else ""
            raise self._external_error(
                f"cluster {self._cluster} was killed {format_duration(elapsed_s)} after the signal to stop, "
                f"because it did not {work} and exit in time.{saved} When restarted, it will resume from its last "
                "checkpoint. To allow more time, increase its grace_period in the topology, or --grace-period"
            )
        wait_s = self._notice_s / 2
        if self._job_step.read() == PREEMPTED and not self._is_on_platform:
            wait_s = min(wait_s, _SLURM_OUTER_STEP_WAIT_S)
        request = NOW if elapsed_s > wait_s else AFTER_OUTER_STEP
        if request == self._request:
            return
        try:
            self._notice.write(request)
        except OSError:
            return  # the disk is full; retry at the next poll
        if self._request == STAY:
            consequence = "; the run cannot continue without it and stops too" if self._is_needed else ""
            hint = "" if self._is_on_platform else "; a second signal kills it"
            self._report(
                f"cluster {self._cluster} will finish its step, save and leave within "
                f"{format_duration(self._notice_s)}{consequence}{hint}"
            )
        self._request = request

    def _terminate(self, launcher: Launcher) -> None:
        """Kill the cluster's remaining processes."""
        self._job_step.write(ABORTED)
        if self._multinode and launcher.process.poll() is None:
            launcher.process.send_signal(signal.SIGINT)  # stops the ranks on all hosts
            with contextlib.suppress(subprocess.TimeoutExpired):
                launcher.process.wait(MULTINODE_KILL_S)
        launcher.kill()
        stop([launcher])
        if self._request != STAY:  # the ranks may have exited before the request was written
            self._notice.end()

    def _report(self, message: str) -> None:
        if self._progress is not None:
            self._progress.note(message)


def _failure(launcher: Launcher, kind: type[LaunchError] = LaunchError) -> Exception:
    """Return the exception that describes why a cluster failed: a `kind`, unless its input was invalid."""
    if launcher.process.returncode == BAD_INPUT:
        return RankInputError(launcher)
    return kind(launcher.failure_report())
