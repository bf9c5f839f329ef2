"""A launch that ends with the process that wanted it, such as a notebook's kernel, however that one ends."""

from __future__ import annotations

import os
import signal
import threading
import time

import psutil

from moe_fragment.schema import ConfigError

LAUNCH_PID = "MOE_FRAGMENT_LAUNCH_PID"
"""Environment variable of ranks: process id of the `moe-fragment launch` on their host that wants them."""
_LOOK_S = 0.5


def end_with(pid: int) -> None:
    """From now on, SIGTERM comes to this process when process `pid` of this host is gone.

    Raises:
        ConfigError: it is gone already.
    """
    try:
        owner = psutil.Process(pid)
    except (psutil.NoSuchProcess, ValueError):
        raise ConfigError(f"--end-with: there is no process {pid} on this machine") from None

    def watch() -> None:
        while is_alive(owner):
            time.sleep(_LOOK_S)
        os.kill(os.getpid(), signal.SIGTERM)

    threading.Thread(target=watch, name="owner", daemon=True).start()


def is_alive(process: psutil.Process) -> bool:
    """Whether a process runs. A zombie does not: who should collect it, as process 1 of a container, may never do."""
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
