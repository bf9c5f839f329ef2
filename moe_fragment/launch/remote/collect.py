"""`moe-fragment collect`: copy the logs and checkpoints of remote clusters to this machine."""

from __future__ import annotations

import contextlib
import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from tqdm import tqdm

from moe_fragment.launch.preflight import LaunchError
from moe_fragment.launch.remote.agent import COPY, LOG
from moe_fragment.launch.remote.connection import AgentConnection
from moe_fragment.launch.remote.file_sync import all_files, inventory, receive, write, write_token
from moe_fragment.observe.follow import Follower
from moe_fragment.observe.run_warnings import later_step_warnings, run_warnings
from moe_fragment.run_directory import read_failed_over, saved_steps
from moe_fragment.schema import ConfigError
from moe_fragment.settings.fleet import FleetConfig


def collect(config: FleetConfig, *, step: int | None = None, quiet: bool = False) -> dict[str, Any]:
    """Copy the remote clusters' logs and their checkpoint of `step` into the local run directory.

    `step` defaults to the latest one that all clusters have saved. Existing data is not sent again, so an interrupted
    transfer resumes.

    Returns:
        a dict of `run_dir`, `step` (0 if there is no common checkpoint), `bytes` (the amount copied), `clusters` (the
        names of those copied from) and `warnings`.

    Raises:
        ConfigError: a cluster has no checkpoint of `step`.
        LaunchError: a cluster is unreachable.
    """
    run, topology = config.run_directory, config.fleet()
    skipped = _replaced_clusters(config) if step is None else set()
    clusters = [cluster for cluster in topology.clusters if cluster.name not in skipped]
    remote = {cluster.name: cluster for cluster in clusters if not cluster.is_local}
    local = {cluster.name: saved_steps(run / cluster.name) for cluster in clusters if cluster.is_local}
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(max(1, len(remote))) as threads:

        def connect(name: str) -> tuple[AgentConnection, list[int]]:
            directory = run / name
            request = {
                "do": COPY,
                "directory": f"{config.out}/{config.name}/{name}",
                "token": write_token(directory),
                "held": inventory(directory, all_files),
            }
            connection = AgentConnection(remote[name], request)
            return connection, json.loads(connection.stdout.readline())

        replies = dict(zip(remote, threads.map(connect, remote), strict=True))
        connections = {name: stack.enter_context(connection) for name, (connection, _) in replies.items()}
        saved = local | {name: steps for name, (_, steps) in replies.items()}
        if step is None:
            step = max(set.intersection(*map(set, saved.values())), default=0)
        elif lacking := [name for name, steps in saved.items() if step not in steps]:
            raise ConfigError(
                f"no checkpoint of step {step} was found on {' and '.join(lacking)}; steps saved on {lacking[0]}: "
                f"{', '.join(map(str, saved[lacking[0]])) or 'none'}"
            )
        for connection in connections.values():
            connection.send(b"%d\n" % step)
        total = sum(int(connection.stdout.readline()) for connection in connections.values())
        with tqdm(desc="collecting", total=total, unit="B", unit_scale=True, disable=quiet or None) as bar:
            sizes = list(threads.map(lambda name: _download(connections[name], run / name, bar), connections))
    warnings = [*run_warnings(run, step), *later_step_warnings(run, step, saved)]
    return {
        "run_dir": str(run),
        "step": step,
        "bytes": sum(sizes),
        "clusters": [*remote],
        "warnings": warnings,
    }


def _replaced_clusters(config: FleetConfig) -> set[str]:
    """Return the names of the clusters that have left the run and been replaced.

    A cluster is replaced when the remaining clusters take over its experts. Its checkpoint is then not needed to export
    the model.
    """
    run, names = config.run_directory, config.fleet().names
    failed_over = {
        *config.placement.adopted,
        *(lost for name in names for lost in read_failed_over(run / name)),
    }
    status = Follower(run, names, 0.0).latest_status()
    return failed_over.intersection(status.missing if status else ())


def _download(connection: AgentConnection, directory: Path, bar: tqdm) -> int:
    """Write all files received from the agent into `directory`, and return the number of bytes received."""
    has_log, size = (directory / LOG).exists(), 0  # keep a local log: it has the output of both sides
    while (received := receive(connection.stdout)) is not None:
        chunk, data = received
        if chunk.file != LOG or not has_log:
            write(directory, chunk, data)
        bar.update(len(data))
        size += len(data)
    if code := connection.wait():
        raise LaunchError(
            f"copying the files of cluster {directory.name} failed (exit code {code}); rerun the command to resume"
        )
    return size
