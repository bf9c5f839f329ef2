"""Run `join` in the background, for a cluster on this machine that trains together with rented ones."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import psutil

from moe_fragment.coordination import SECRET_FILE
from moe_fragment.launch.platforms.clients.interface import Client, JobState

_LOG = "MOE_FRAGMENT_JOB_LOG"
"""Marks the process, because its ID may have been reused by the time it is cancelled."""


@dataclass(frozen=True)
class LocalClient(Client):
    """The process whose output goes to the absolute path `log`."""

    name: str
    log: Path
    platform: Literal["local"] = "local"

    def __str__(self) -> str:
        return f"local process {self.name}"

    def state(self) -> JobState:
        """Return whether the process is running."""
        return "absent" if self._process() is None else "active"

    def start(self, arguments: Sequence[str], secret_file: Path) -> None:
        """Run `moe-fragment` with `arguments` in a session of its own, so that it outlasts the terminal."""
        self.log.parent.mkdir(parents=True, exist_ok=True)
        with self.log.open("ab") as output:
            process = subprocess.Popen(
                [sys.executable, "-m", "moe_fragment.cli", *arguments],
                env={**os.environ, SECRET_FILE: str(secret_file), _LOG: str(self.log)},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        self.log.with_suffix(".pid").write_text(str(process.pid))
        # A job that exits before this process would otherwise remain as a zombie.
        threading.Thread(target=process.wait, daemon=True).start()

    def cancel(self) -> None:
        """Make the cluster save and leave."""
        if process := self._process():
            with contextlib.suppress(psutil.NoSuchProcess):
                process.terminate()

    def logs_command(self) -> list[str]:
        """Return the command that follows the output."""
        return ["tail", "-f", str(self.log)]

    def _process(self) -> psutil.Process | None:
        with contextlib.suppress(FileNotFoundError, ValueError, psutil.Error):
            process = psutil.Process(int(self.log.with_suffix(".pid").read_text()))
            if process.environ().get(_LOG) == str(self.log):
                return process
        return None
