"""Stop a launcher when the process that requested it, such as a notebook kernel, exits or is killed."""

from __future__ import annotations

import os
import signal
import threading
import time

import psutil

from moe_fragment.schema import ConfigError

LAUNCH_PID = "MOE_FRAGMENT_LAUNCH_PID"
"""Environment variable that gives ranks the PID of the launcher that supervises them on their host."""
_POLL_S = 0.5


def exit_with_parent(pid: int) -> None:
    """Start a thread that sends SIGTERM to this process when the local process `pid` exits."""
    try:
        parent_pid = psutil.Process(pid)
    except psutil.NoSuchProcess, ValueError:
        raise ConfigError(f"--parent-pid: there is no process {pid} on this machine") from None

    def watch() -> None:
        while is_alive(parent_pid):
            time.sleep(_POLL_S)
        os.kill(os.getpid(), signal.SIGTERM)

    threading.Thread(target=watch, name="owner", daemon=True).start()


def is_alive(process: psutil.Process) -> bool:
    """Return whether a process is running. Zombies count as dead, because PID 1 of a container may never reap them."""
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
