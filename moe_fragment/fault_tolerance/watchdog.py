"""Who died: names the ranks of this host that are gone when a rank has to end because of them.

The deepspeed launcher ends all ranks when one dies and names a process id at best. Every rank knows the process ids of
all, so the first one that is told to end can say which rank it was that died. A thread of its own acts on the signal
(through Python's wake-up descriptor), which works while the main thread is inside a collective, and whichever thread of
the process, native ones included, the signal is delivered to. The same thread ends the rank when the `moe-fragment
launch` that wanted it is gone, killed before it could say so.

Under `moe-fragment join` SIGTERM may also come from a scheduler that sends it to every process of a job. It is for
`join` then, which has the cluster save and leave.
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

from moe_fragment.launch.parent_watch import LAUNCH_PID, is_alive
from moe_fragment.launch.startup_phases import write_log

_LOOK_S = 2.0


@dataclass(frozen=True)
class Peer:
    """A rank of the fleet."""

    cluster: str
    rank: int
    host: str
    pid: int
    pid_namespace: str = ""
    """Containers can share a host name without seeing each other's processes."""

    @staticmethod
    def this(cluster: str, rank: int) -> Peer:
        """The calling process."""
        return Peer(cluster, rank, socket.gethostname(), os.getpid(), _pid_namespace())

    def is_dead(self) -> bool:
        """Whether it ran on this host and is gone; False for other hosts, whose processes cannot be seen."""
        is_visible = self.host == socket.gethostname() and self.pid_namespace in ("", _pid_namespace())
        return is_visible and not _runs(self.pid)

    def __str__(self) -> str:
        return f"rank {self.rank} of cluster {self.cluster} (pid {self.pid} on {self.host})"


class PeerWatch:
    """Ends this process on SIGTERM, with a word on who died, or when its launch is gone.

    Create it in the main thread.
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
        self._sheltered = signal.SIGTERM in before
        """Whether `join` started this rank; see `sheltered`."""
        threading.Thread(target=self._wait_for_signal, name="sigterm", daemon=True).start()

    def end_if_stuck(self, is_given_up: Callable[[], bool] | None, patience_s: float = 0.0) -> None:
        """End this process when the other clusters have gone on without it and it does not notice.

        Args:
            is_given_up: whether they have; None when it has noticed.
            patience_s: how long it may take.
        """
        self._is_given_up, self._patience_s = is_given_up or (lambda: False), patience_s

    def dead(self) -> list[Peer]:
        """Ranks of this host that are gone."""
        return [peer for peer in self.peers if peer.is_dead()]

    def report(self, wait_s: float = 0.0) -> None:
        """Say on standard error who is dead, if anybody is before so long."""
        deadline = time.monotonic() + wait_s
        while not (dead := self.dead()) and time.monotonic() < deadline:
            time.sleep(0.05)
        if dead:
            names = " and ".join(map(str, dead))
            write_log(f"moe-fragment: {names} died; {self.this} ends because of it")

    def _wait_for_signal(self) -> None:
        launch = int(os.environ.get(LAUNCH_PID, "0"))
        given_up_at_s: float | None = None
        while True:
            ready, _, _ = select.select([self._read_end], [], [], _LOOK_S)
            if ready and signal.SIGTERM in os.read(self._read_end, 16):
                if self._sheltered and _launcher_has_all():
                    continue
                self.report()
                os._exit(128 + signal.SIGTERM)
            if launch and not _runs(launch):
                self._end(f"the launch (pid {launch}) is gone; {self.this} ends")
            if not self._is_given_up():
                given_up_at_s = None
            elif given_up_at_s is None:
                given_up_at_s = time.monotonic()
            elif time.monotonic() - given_up_at_s > self._patience_s:
                self._end(f"{self.this} is stuck, and the other clusters have gone on without it: it ends")

    @staticmethod
    def _end(why: str) -> None:
        write_log(f"moe-fragment: {why}")
        os._exit(1)


def _launcher_has_all() -> bool:
    """Whether all ranks that this one's launcher started still run: it ends them as soon as one does not."""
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


def _runs(pid: int) -> bool:
    try:
        return is_alive(psutil.Process(pid))
    except psutil.NoSuchProcess:
        return False
