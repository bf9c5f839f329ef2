"""A watchdog thread that ends this process after a failure and reports which rank died.

When a rank dies, its launcher sends SIGTERM to the other ranks but reports at most a process id. The watchdog prints
the dead rank's number and cluster before exiting. The watchdog also ends the process if `moe-fragment launch` dies.

Signals are read through `signal.set_wakeup_fd`. This works whichever thread gets the signal, even while the main thread
is blocked in a collective.

A job scheduler may announce preemption by sending SIGTERM to every process. Ranks started by `moe-fragment join` ignore
that signal, so that `join` can make the cluster save a checkpoint and leave the fleet.
"""

from __future__ import annotations

import os
import select
import signal
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

import psutil

from moe_fragment.launch.exit_record import ExitRecord, report_error
from moe_fragment.launch.parent_watch import LAUNCH_PID, is_alive
from moe_fragment.prose import join_names

_POLL_INTERVAL_S = 2.0


@dataclass(frozen=True)
class Peer:
    """Identifies the process of one rank in the fleet."""

    cluster: str
    rank: int
    host: str
    pid: int
    pid_namespace: str = ""
    """The process's PID namespace. Containers can share a host name without seeing each other's processes."""

    @staticmethod
    def this(cluster: str, rank: int) -> Peer:
        """Describe the calling process."""
        return Peer(cluster, rank, socket.gethostname(), os.getpid(), _pid_namespace())

    def is_dead(self) -> bool:
        """Return whether the process has exited. Always False for processes on other hosts, which are not visible."""
        is_visible = self.host == socket.gethostname() and self.pid_namespace in ("", _pid_namespace())
        return is_visible and not _is_running(self.pid)

    def __str__(self) -> str:
        return f"rank {self.rank} of cluster {self.cluster} (pid {self.pid} on {self.host})"


class Watchdog:
    """A background thread that terminates this process on SIGTERM or when the launcher dies.

    After a call to `exit_if_evicted`, the thread also terminates a hung process that the fleet has evicted. Create the
    watchdog in the main thread, because the constructor installs a signal handler.
    """

    def __init__(self, cluster: str, rank: int) -> None:
        self.this = Peer.this(cluster, rank)
        self.peers: list[Peer] = []
        self._is_given_up: Callable[[], bool] = lambda: False
        self._patience_s = 0.0
        self._read_end, write_end = os.pipe()
        os.set_blocking(write_end, False)
        signal.set_wakeup_fd(write_end, warn_on_full_buffer=False)
        signal.signal(signal.SIGTERM, lambda *_: None)
        before = signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})
        self._started_by_join = signal.SIGTERM in before
        """Whether `moe-fragment join` started this rank. That command starts its ranks with SIGTERM blocked."""
        threading.Thread(target=self._wait_for_signal, name="sigterm", daemon=True).start()

    def exit_if_evicted(self, is_given_up: Callable[[], bool] | None, patience_s: float = 0.0) -> None:
        """Make this process exit once the fleet has evicted its cluster.

        The process exits when `is_given_up()` has been True for `patience_s` seconds. Pass None to disable the check.
        """
        self._is_given_up = is_given_up or (lambda: False)
        self._patience_s = patience_s

    def dead(self) -> list[Peer]:
        """Return the ranks on this host whose processes have exited."""
        return [peer for peer in self.peers if peer.is_dead()]

    def report(self, wait_s: float = 0.0) -> None:
        """Wait up to `wait_s` seconds for a rank on this host to die, and name the dead ranks on standard error."""
        deadline = time.monotonic() + wait_s
        while not (dead := self.dead()) and time.monotonic() < deadline:
            time.sleep(0.05)
        if dead:
            names = join_names(map(str, dead))
            report_error(ExitRecord(f"{names} died, so {self.this} is exiting"))

    def _wait_for_signal(self) -> None:
        launch = int(os.environ.get(LAUNCH_PID, "0"))
        given_up_at_s: float | None = None
        while True:
            ready, _, _ = select.select([self._read_end], [], [], _POLL_INTERVAL_S)
            if ready and signal.SIGTERM in os.read(self._read_end, 16):
                if self._started_by_join and _all_local_ranks_alive():
                    continue
                self.report()
                os._exit(128 + signal.SIGTERM)
            if launch and not _is_running(launch):
                self._end(f"the launcher (pid {launch}) died, so {self.this} is exiting")
            if not self._is_given_up():
                given_up_at_s = None
            elif given_up_at_s is None:
                given_up_at_s = time.monotonic()
            elif time.monotonic() - given_up_at_s > self._patience_s:
                self._end(f"{self.this} is unresponsive and was evicted from the fleet; exiting")

    @staticmethod
    def _end(reason: str) -> None:
        report_error(ExitRecord(reason))
        os._exit(1)


def _all_local_ranks_alive() -> bool:
    """Return whether all ranks started by this rank's launcher are alive.

    The launcher sends SIGTERM to the other ranks when one dies. This check tells that signal from a preemption.
    """
    try:
        ranks = psutil.Process(os.getppid()).children()
    except psutil.Error:
        return False
    return len(ranks) == int(os.environ.get("LOCAL_SIZE", "0"))


def _pid_namespace() -> str:
    try:
        return os.readlink("/proc/self/ns/pid")
    except OSError:
        return ""


def _is_running(pid: int) -> bool:
    try:
        return is_alive(psutil.Process(pid))
    except psutil.NoSuchProcess:
        return False
