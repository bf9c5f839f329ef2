"""Run a launcher in the background (`--detach`), and follow or stop it from another terminal."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from moe_fragment.launch.completion import total_steps
from moe_fragment.launch.monitor import RunMonitor
from moe_fragment.launch.preflight import LaunchError
from moe_fragment.launch.processes import stop_on_signals
from moe_fragment.launch.progress import ProgressLine
from moe_fragment.run_directory import lock_holder, lock_status, make_directory
from moe_fragment.schema import ConfigError
from moe_fragment.settings.cluster_list import check_cluster_list
from moe_fragment.settings.fleet import FleetConfig


class DetachInterrupt(KeyboardInterrupt):
    """Raised when this process stops watching a run that continues without it.

    This happens if the user presses Ctrl-C while watching a run that another process launched. It also happens if a new
    `moe-fragment launch` takes over the run.
    """


STARTED, ENDING, COMPLETE = "started", "ending", "complete"
"""Status values that a launcher writes to the run's lock file."""
_POLL_S = 0.5
_TAKEOVER_WINDOW_S = 2.0
_START_TIMEOUT_S = 60.0


def follow(config: FleetConfig, *, quiet: bool) -> bool:
    """Show the progress of a run that another launcher owns, until that launcher exits.

    Returns:
        True if the run is complete. False if the launcher was already shutting down, so the caller can take over.

    Raises:
        LaunchError: the launcher exited before the run was complete.
        DetachInterrupt: the user pressed Ctrl-C.
    """
    run = config.run_directory
    progress = None if quiet else ProgressLine(lambda: total_steps(config), config.name)
    monitor = (
        RunMonitor(run, config.fleet().names, progress, sync_every=config.sync.every) if progress else None
    )
    began_s, shown, was_ending = time.monotonic(), False, False
    try:
        with stop_on_signals():
            while (holder := lock_holder(run)) is not None:
                elapsed_s = time.monotonic() - began_s
                was_ending = was_ending or (holder.status == ENDING and elapsed_s < _TAKEOVER_WINDOW_S)
                if progress is not None and elapsed_s > _TAKEOVER_WINDOW_S and not (shown or was_ending):
                    progress.note(
                        f"run {config.name} is already running (process {holder.process}); showing its progress. "
                        "Ctrl-C leaves it running, --stop stops it"
                    )
                    shown = True
                if monitor is not None and shown:
                    monitor.refresh(())
                time.sleep(_POLL_S)
    except KeyboardInterrupt:
        raise DetachInterrupt(f"run {config.name} keeps running") from None
    finally:
        if progress is not None:
            progress.close()
    if lock_status(run) == COMPLETE:
        return True
    if was_ending:
        return False
    raise LaunchError(
        f"the launcher of run {config.name} exited before training finished; rerun the command to resume"
    )


def stop(config: FleetConfig, *, quiet: bool) -> None:
    """Tell the run's launcher on this machine to checkpoint and exit, and wait until it has."""
    holder = lock_holder(config.run_directory)
    if holder is None or holder.process is None:
        raise ConfigError(f"run {config.name} is not running, so there is nothing to stop")
    try:
        os.kill(holder.process, signal.SIGTERM)
    except ProcessLookupError:
        raise ConfigError(f"run {config.name} was launched on another machine; stop it there") from None
    if not quiet:
        sys.stderr.write("waiting for the clusters to finish their step and save\n")
    while lock_holder(config.run_directory) is not None:
        time.sleep(_POLL_S)


def detach(recipe_path: Path, config: FleetConfig, overrides: Sequence[str]) -> tuple[int, Path]:
    """Start a launcher that outlives this process and its terminal, and return its PID and log file.

    Raises:
        ConfigError: the run is already running.
        LaunchError: the launcher failed before starting the clusters.
    """
    run = config.run_directory
    make_directory(run)
    is_change = bool(check_cluster_list(config))
    if (running := lock_holder(run)) is not None and not is_change:
        raise ConfigError(
            f"run {config.name} is already running (process {running.process}); use --stop first"
        )
    log = run / "launch.log"
    command = [sys.executable, "-m", "moe_fragment.cli", "launch", str(recipe_path), *overrides]
    with log.open("ab") as file:
        log_offset = file.tell()
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, start_new_session=True
        )
    deadline_s = time.monotonic() + _START_TIMEOUT_S
    holder = None
    while process.poll() is None and time.monotonic() < deadline_s:
        holder = lock_holder(run)
        if holder is not None and running is not None and holder.process == running.process:
            holder = None  # the previous topology is still running
        if holder is not None and holder.status == STARTED:
            break
        time.sleep(_POLL_S / 5)
    if process.poll():
        lines = log.read_bytes()[log_offset:].decode(errors="replace").strip().splitlines()
        raise LaunchError(
            lines[-1].removeprefix("moe-fragment: ")
            if lines
            else f"the background launcher exited with code {process.returncode} and no output"
        )
    return (holder and holder.process) or process.pid, log
