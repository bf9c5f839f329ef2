"""What `join` does on every node except node 0: run the ranks that node 0 orders, and exit with node 0's code.

A preempted worker keeps its ranks running and tells node 0, which makes the whole cluster save and leave. The worker
exits only afterwards, because SkyPilot kills all nodes as soon as one exits with an error.

No wait is unbounded. Without a live node 0, a worker kills its ranks after the heartbeat timeout and exits after the
join timeout. After a preemption, it exits within the grace period.
"""

from __future__ import annotations

import secrets
import signal
import time
from collections.abc import Sequence

from moe_fragment.launch.completion import has_finished
from moe_fragment.launch.hosts import node_launcher_command, with_master
from moe_fragment.launch.nodes.state import POLL_S, Order, StateFile, WorkerStatus, node_directory
from moe_fragment.launch.preemption import LEFT
from moe_fragment.launch.preflight import LaunchError
from moe_fragment.launch.processes import Launcher, environment, termination_signals_blocked
from moe_fragment.launch.startup_phases import write_log
from moe_fragment.run_directory import read_finished_elsewhere
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.topology import Cluster


class Worker:
    """Node `rank` of `cluster`. `arguments` name the program that its ranks run.

    Raises:
        ConfigError: fewer GPUs are visible than the node has ranks.
    """

    def __init__(self, config: FleetConfig, cluster: Cluster, rank: int, arguments: Sequence[str]) -> None:
        self._config = config
        self._cluster = cluster
        self._rank = rank
        self._command = [*node_launcher_command(cluster, rank), *arguments]
        self._directory = config.run_directory / cluster.name
        self._status = WorkerStatus(session=secrets.token_hex(8))
        self._status_file = StateFile(self._directory, rank, WorkerStatus)
        self._launcher: Launcher | None = None
        self._preempted_at_s: float | None = None

    def run(self, grace_period_s: float) -> int:
        """Follow node 0's orders until the cluster has ended or left, and return the exit code.

        This replaces the handlers of SIGTERM and SIGHUP, which the caller must restore.

        Raises:
            LaunchError: node 0 did not appear.
        """
        for number in (signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) != signal.SIG_IGN:
                signal.signal(number, self._preempt)
        write_log(f"node {self._rank} waits for node 0, which must see the same {self._directory}")
        try:
            return self._follow(grace_period_s)
        finally:
            self._kill()
            self._status_file.write(self._updated_status())  # node 0 need not wait for the heartbeat timeout

    def _preempt(self, *_: object) -> None:
        self._preempted_at_s = self._preempted_at_s or time.monotonic()

    def _follow(self, grace_period_s: float) -> int:
        orders = StateFile(self._directory, 0, Order)
        # Node 0 is also silent while it waits for the other clusters to exit before a restart.
        timeout_s = self._config.fabric.join_timeout_s + self._config.fabric.quorum_timeout_s
        deadline_s = time.monotonic() + timeout_s
        settings = self._config.fingerprint()
        while True:
            self._status_file.write(self._updated_status())
            time.sleep(POLL_S)
            order = orders.read() or Order()
            now_s = time.monotonic()
            is_addressed = self._status.session in order.sessions
            if is_addressed and order.exit_code is not None:
                return order.exit_code
            is_valid = is_addressed and orders.is_alive
            is_current = is_valid and order.attempt == self._status.attempt
            if not is_current:
                self._kill()
            if self._preempted_at_s and (not is_current or now_s - self._preempted_at_s > grace_period_s):
                return LEFT
            if is_valid and not is_current:
                self._start(order)
            if orders.is_alive:
                deadline_s = now_s + timeout_s
            elif read_finished_elsewhere(self._directory) == settings:  # node 0 has exited without starting
                return 0
            elif now_s > deadline_s:
                if has_finished(self._config, self._cluster.name):  # this node was replaced at the very end
                    return 0
                raise LaunchError(
                    "node 0 did not appear within fabric.join_timeout; check that it has started, and that all "
                    f"nodes share the file system of {self._directory}"
                )

    def _start(self, order: Order) -> None:
        command = with_master(self._command, order.master_address, order.master_port)
        directory = node_directory(self._directory, self._rank)
        cluster = self._cluster
        with termination_signals_blocked():
            self._launcher = Launcher.run(command, directory, cluster.name, cluster.size, environment())
        self._status = WorkerStatus(session=self._status.session, attempt=order.attempt)
        write_log(f"node {self._rank} has started its ranks; their output is in {self._launcher.log}")

    def _updated_status(self) -> WorkerStatus:
        status = self._status
        launcher = self._launcher
        status.is_preempted = self._preempted_at_s is not None
        if launcher is not None and (code := launcher.process.poll()) is not None:
            if code:
                cause = launcher.cause()
                status.cause = cause.message
                status.exit_kind = cause.kind
                write_log(launcher.failure_report())
            self._kill()
        return status

    def _kill(self) -> None:
        """Kill whatever is left of this node's ranks, and record their exit code."""
        if self._launcher is not None:
            self._launcher.kill()
            self._status.exit_code = self._launcher.process.wait()
            self._launcher = None
            if self._status.exit_code and not self._status.cause:
                self._status.cause = "`join` has killed its ranks"
