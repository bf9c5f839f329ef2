"""Lets the `launch` and `join` commands restart a running fleet with a different set of clusters.

Only a cluster that is currently training may stop the fleet for this. Otherwise, rerunning an old command on a retired
cluster would interrupt the run. A cluster counts as training while its run directory is locked.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from moe_fragment.coordination.change_request import running_clusters
from moe_fragment.launch.preflight import LaunchError
from moe_fragment.launch.processes import environment
from moe_fragment.placement import Placement
from moe_fragment.prose import join_names
from moe_fragment.run_directory import lock_holder, make_directory, read_change_stop, stored_clusters
from moe_fragment.schema import load_json
from moe_fragment.settings.cluster_list import check_cluster_list
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.recipe import load_config

_REQUEST = ".change"
"""The file in the run directory through which a new launcher passes its cluster list to the running one."""
_POLL_S, _REPEAT_S = 0.5, 5.0
_MAX_UNANSWERED = 3
_STOPPING = "the topology has changed; waiting for the running clusters to synchronize, save and exit"
Report = Callable[[str], object]


def stop_running_launcher(config: FleetConfig, report: Report) -> None:
    """Stop the run's active launcher if `config` changes the list of clusters.

    The request is passed through a file in the run directory. Blocks until that launcher has stopped.
    """
    run = config.run_directory
    if lock_holder(run) is None or not check_cluster_list(config):
        return
    report(_STOPPING)
    try:
        (run / _REQUEST).write_text(json.dumps(config.fleet().names), encoding="utf-8")
        while lock_holder(run) is not None:
            time.sleep(_POLL_S)
    finally:
        (run / _REQUEST).unlink(missing_ok=True)


class ChangeRelay:
    """Tells a running fleet to stop when the user relaunches the run with a different set of clusters.

    The new launcher writes a request file to the run directory. The old launcher uses this class to forward the
    request. Construct it only while holding the run directory's lock, because construction deletes any stale request.
    """

    def __init__(self, run: Path) -> None:
        self._path = run / _REQUEST
        self._path.unlink(missing_ok=True)  # left by a launcher that was killed
        self._due_s, self._unanswered = 0.0, 0
        self.is_requested = False

    def poll(self, address: str, secret: str) -> None:
        """Forward a pending request to change the set of clusters to the fleet's coordinator at `address`.

        If the coordinator cannot be reached after several tries, stop the run by sending SIGTERM to this process.
        """
        if time.monotonic() < self._due_s:
            return
        try:
            names = json.loads(self._path.read_text(encoding="utf-8"))
        except OSError, ValueError:
            return
        # A separate process, because the fleet's secret is read from the environment.
        command = [sys.executable, "-m", "moe_fragment.coordination.change_request", address, *names]
        failed = subprocess.run(
            command, env=environment(secret=secret), capture_output=True, check=False
        ).returncode
        self.is_requested = self.is_requested or not failed
        self._due_s, self._unanswered = time.monotonic() + _REPEAT_S, self._unanswered + bool(failed)
        if not self.is_requested and self._unanswered == _MAX_UNANSWERED:
            signal.raise_signal(signal.SIGTERM)


def hand_over_if_needed(
    config: FleetConfig, attempt: Callable[[Path, FleetConfig], object], report: Report
) -> None:
    """Move experts off the clusters that `config` removes from the run.

    If only those clusters hold some experts, the previous topology is launched once more to copy the experts to the
    remaining clusters. `attempt(recipe_path, settings)` performs that launch.

    Raises:
        LaunchError: the previous topology could not run.
    """
    run, names = config.run_directory, config.fleet().names
    removed = [name for name in check_cluster_list(config) if name not in names]
    retiring = [name for name in removed if name not in config.placement.retire_from_backup]
    pending = [name for name in retiring if _has_experts_to_hand_over(run / name, removed)]
    if not pending:
        return
    previous = load_config(run / pending[0] / "recipe.yaml", [f"placement.hand_over={json.dumps(removed)}"])
    path = run / ".handover.yaml"
    path.write_text(previous.dump(), encoding="utf-8")
    if previous.run_directory.resolve() != run.resolve():  # the run was copied or moved
        return
    report(f"starting the previous topology, so that {join_names(pending)} can hand over its experts")
    try:
        attempt(path, previous)
    except LaunchError as error:
        raise LaunchError(
            f"{error}\nThe topology is unchanged. The experts of {join_names(pending)} could not be handed over. "
            "Repeat the command to try again. If a removed cluster is gone for good, add "
            f"placement.retire_from_backup=[{','.join(removed)}] to take the experts from a backup"
        ) from None


def _has_experts_to_hand_over(directory: Path, removed: list[str]) -> bool:
    if directory.name in (read_change_stop(directory) or ()):
        return False
    with contextlib.suppress(ValueError):  # without these files, the ranks say what is missing
        # A cluster that stays knows of a failover, which the removed one has missed.
        staying = next((name for name in stored_clusters(directory) if name not in removed), directory.name)
        placement = Placement.from_dict(load_json(directory.with_name(staying) / "placement.json"))
        return (directory / "recipe.yaml").is_file() and any(
            all(placement.clusters[holder] in removed for holder in placement.holders(layer, expert))
            for layer in placement.layers
            for expert in placement.experts_of(layer, placement.clusters.index(directory.name))
        )
    return False


def wait_for_previous_fleet(config: FleetConfig, cluster: str, address: str, report: Report) -> None:
    """Wait for the old fleet to stop after the run's list of clusters has changed.

    `address` is the address of the fleet's coordinator. If `cluster` is still training in the old fleet, this function
    also asks that fleet to stop.

    Raises:
        LaunchError: the old fleet did not stop within `fabric.join_timeout`.
    """
    directory, names = config.run_directory / cluster, [*config.fleet().names]
    if lock_holder(directory) is not None:
        if stored_clusters(directory) in ([], names) or not running_clusters(address, change_to=names):
            return  # the caller reports the lock
        report(_STOPPING)
        while lock_holder(directory) is not None:
            time.sleep(_POLL_S)
    deadline_s, reported = time.monotonic() + config.fabric.join_timeout_s, False
    while (running := running_clusters(address)) and running != names:
        message = (
            f"a fleet with the clusters {', '.join(running)} is running; to change it to {', '.join(names)}, repeat "
            "`join` with the new recipe on the clusters that stay"
        )
        if time.monotonic() > deadline_s:
            raise LaunchError(message)
        if not reported:
            report(f"waiting, because {message}")
        reported = True
        time.sleep(_POLL_S)


@contextlib.contextmanager
def after_previous_join(directory: Path, timeout_s: float, report: Report) -> Iterator[None]:
    """Wait for a `join` that has stopped for a topology change to exit. In the context, later ones wait for this one.

    The ranks unlock the cluster's `directory` before their `join` has read why they stopped, and new ranks would clear
    that record. Each `join` therefore holds a shared lock on the directory itself, apart from the ranks' lock file.
    """
    make_directory(directory)
    deadline_s = time.monotonic() + timeout_s
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):  # Some file systems cannot lock a directory.
            descriptor = os.open(directory, os.O_RDONLY)
            stack.callback(os.close, descriptor)
            is_reported = False
            while read_change_stop(directory) is not None and _is_locked(descriptor):
                if time.monotonic() > deadline_s:
                    break
                if not is_reported:
                    report(f"waiting for the previous `join` of cluster {directory.name} to exit")
                is_reported = True
                time.sleep(_POLL_S)
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        yield


def _is_locked(descriptor: int) -> bool:
    """Return whether another process has locked the open file."""
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    fcntl.flock(descriptor, fcntl.LOCK_UN)
    return False
