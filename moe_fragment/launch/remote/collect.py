"""`moe-fragment collect`: copy the logs and checkpoints of remote clusters to this machine."""

from __future__ import annotations

import contextlib
import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from tqdm import tqdm

from moe_fragment.catalog.best import find_best
from moe_fragment.catalog.disk import list_directory
from moe_fragment.catalog.pieces import Catalog
from moe_fragment.catalog.restore import Plan, Policy, RestoreError, plan_restore
from moe_fragment.catalog.run import LISTING, list_run
from moe_fragment.catalog.states import State
from moe_fragment.catalog.warnings import later_step_warnings, stale_warnings
from moe_fragment.launch.preflight import LaunchError
from moe_fragment.launch.remote.agent import COPY, LOG
from moe_fragment.launch.remote.connection import AgentConnection
from moe_fragment.launch.remote.file_sync import all_files, inventory, receive, write, write_token
from moe_fragment.observe.run_warnings import run_warnings
from moe_fragment.run_directory import LAUNCHED_CONFIG, CheckpointError, lock_holder, make_directory
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.recipe import load_config
from moe_fragment.topology import Cluster


def collect(config: FleetConfig, *, step: int | None = None, quiet: bool = False) -> dict[str, Any]:
    """Copy the remote clusters' logs, and what an export of `step` needs, into the local run directory.

    `step` defaults to the one from which the run would resume, and the best step is then copied too. Existing data is
    not sent again, so an interrupted transfer resumes. A cluster that was absent from that step may be unreachable if
    its experts are stored elsewhere.

    Returns:
        a dict of `run_dir`, `step` (0 if there is no common checkpoint), `bytes` (the amount copied), `clusters` (the
        names of those copied from) and `warnings`.

    Raises:
        ConfigError: `step` cannot be restored.
        LaunchError: a cluster that is needed is unreachable.
    """
    run = config.run_directory
    clusters = config.fleet().clusters
    remote = [cluster for cluster in clusters if not cluster.is_local]
    listings = [list_directory(run / cluster.name) for cluster in clusters if cluster.is_local]
    connections: dict[str, AgentConnection] = {}
    unreachable: dict[str, LaunchError] = {}
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(max(1, len(remote))) as threads:
        attempts = {cluster.name: threads.submit(_connect, config, cluster) for cluster in remote}
        for name, attempt in attempts.items():
            try:
                connections[name] = stack.enter_context(attempt.result())
            except LaunchError as error:
                unreachable[name] = error
        listings += [
            LISTING.validate_json(connection.stdout.readline()) for connection in connections.values()
        ]
        catalog = Catalog(tuple(listings), frozenset(listing.cluster for listing in listings))
        plan, problems = _plan(catalog, step)
        for name, failure in unreachable.items():
            if plan.state is None or name in plan.state.unconfirmed:
                raise failure
        pieces = plan.state.pieces if plan.state else []
        if step is None and (best := find_best(catalog)):
            pieces += [piece for piece in best.state.pieces if piece not in pieces]
        for name, connection in connections.items():
            connection.send(
                json.dumps([piece.path for piece in pieces if piece.host == name]).encode() + b"\n"
            )
            make_directory(
                run / name / "checkpoints"
            )  # tells an export that this cluster has nothing else to offer
        total = sum(int(connection.stdout.readline()) for connection in connections.values())
        with tqdm(desc="collecting", total=total, unit="B", unit_scale=True, disable=quiet or None) as bar:
            sizes = list(threads.map(lambda name: _download(connections[name], run / name, bar), connections))
    step = plan.state.step if plan.state else 0
    warnings = [*problems, *map(str, unreachable.values()), *run_warnings(run, step)]
    if plan.state is not None:
        warnings += stale_warnings(plan.state)
    warnings += later_step_warnings(
        catalog, plan, 0, "Repeat this command once all clusters have saved the same step."
    )
    return {
        "run_dir": str(run),
        "step": step,
        "bytes": sum(sizes),
        "clusters": [*connections],
        "warnings": warnings,
    }


def collect_for_export(run: Path, step: int | None) -> None:
    """Collect a step, by default the newest, if this machine has launched the run and lacks a part of that step.

    Raises:
        LaunchError: a cluster that is needed is unreachable.
    """
    if not (run / LAUNCHED_CONFIG).is_file():
        return
    directories = sorted(run.glob("*/"))
    remote_catalog = list_run(directories, with_remote=True)
    reported = _find_state(remote_catalog, step)
    local = _find_state(list_run(directories), step)
    if reported is None and local is None and step is not None and remote_catalog.pieces:
        plan_restore(remote_catalog, policy=Policy(step=step))  # The error lists the steps of the sites.
    if reported is None or (local and _is_as_complete(local, reported)):
        return
    config = load_config(run / LAUNCHED_CONFIG, [])
    if config.run_directory.resolve() == run.resolve() and not config.fleet().is_local:  # It may have moved.
        collect(config, step=step)


def _is_as_complete(local: State, reported: State) -> bool:
    """Return whether the local copy of a step lacks nothing that the sites have, such as newer experts."""
    has_older_experts = not local.stale.items() <= reported.stale.items()
    return local.step == reported.step and not (local.missing and local.unconfirmed) and not has_older_experts


def _find_state(catalog: Catalog, step: int | None) -> State | None:
    with contextlib.suppress(CheckpointError):
        return plan_restore(catalog, policy=Policy(step=step)).state
    return None


def _plan(catalog: Catalog, step: int | None) -> tuple[Plan, list[str]]:
    """Return the plan and its problems. The logs are worth copying even if no step can be restored."""
    try:
        return plan_restore(catalog, policy=Policy(step=step)), []
    except RestoreError as error:
        return Plan(state=None), [str(error)]


def _connect(config: FleetConfig, cluster: Cluster) -> AgentConnection:
    directory = config.run_directory / cluster.name
    request = {
        "do": COPY,
        "directory": f"{config.out}/{config.name}/{cluster.name}",
        "token": write_token(directory),
        "held": inventory(directory, all_files),
    }
    return AgentConnection(cluster, request)


def _download(connection: AgentConnection, directory: Path, bar: tqdm) -> int:
    """Write all files received from the agent into `directory`, and return the number of bytes received."""
    has_log = (directory / LOG).exists()  # A local log has the output of both sides.
    is_mirrored = (
        lock_holder(directory.parent) is not None
    )  # A second writer would corrupt the launcher's copies.
    size = 0
    while (received := receive(connection.stdout)) is not None:
        chunk, data = received
        is_log = "/" not in chunk.file
        if not (is_log and is_mirrored) and not (chunk.file == LOG and has_log):
            write(directory, chunk, data)
        bar.update(len(data))
        size += len(data)
    if code := connection.wait():
        raise LaunchError(
            f"copying the files of cluster {directory.name} failed (exit code {code}); rerun the command to resume"
        )
    return size
