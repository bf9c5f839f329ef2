"""`moe-fragment join`: run and supervise one cluster of a fleet whose other clusters are started separately.

This wraps the cluster's deepspeed launcher to add two features. A failed cluster is restarted while the rest of the
fleet keeps training. On SIGTERM, SIGHUP or Ctrl-C the cluster checkpoints and leaves the fleet (see `preemption`).
SkyPilot and Kubernetes run the command on every node of a cluster (see `nodes`).
"""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from moe_fragment.doctor import before_start
from moe_fragment.launch.cluster_supervisor import KILL_S, MULTINODE_KILL_S, ClusterSupervisor
from moe_fragment.launch.completion import has_finished, total_steps
from moe_fragment.launch.hosts import hosts_of, launcher_command_factory, srun_command, uses_srun
from moe_fragment.launch.job_step import JobStepState
from moe_fragment.launch.nodes.attempt import attempt_command
from moe_fragment.launch.nodes.coordinator import own_coordinator_address
from moe_fragment.launch.nodes.main import run_node, wait_for_unlock
from moe_fragment.launch.preemption import ClusterLeftError
from moe_fragment.launch.preflight import LaunchError
from moe_fragment.launch.processes import (
    Launcher,
    mark_not_training,
    rank_arguments,
    stop_on_signals,
    termination_signals_blocked,
)
from moe_fragment.launch.progress import ProgressLine
from moe_fragment.launch.startup_phases import write_log
from moe_fragment.launch.store_access import StoreAccess
from moe_fragment.launch.topology_change import after_previous_join, wait_for_previous_fleet
from moe_fragment.run_directory import RunLock, saved_steps
from moe_fragment.schema import ConfigError
from moe_fragment.settings.cluster_list import check_cluster_list
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.recipe import load_config
from moe_fragment.topology import Cluster, Host
from moe_fragment.topology.address import check_address
from moe_fragment.units import format_duration


def join(
    recipe_path: Path,
    cluster: str,
    overrides: Sequence[str] = (),
    *,
    coordinator: str | None = None,
    hostfile: Path | None = None,
    notice_s: float | None = None,
    quiet: bool = False,
) -> dict[str, Any]:
    """Run one cluster until the run is complete or the cluster is preempted.

    Args:
        recipe_path: the recipe or fleet config, which must be the same on all clusters.
        overrides: config changes of the form `section.field=value`.
        coordinator: `host:port` of the coordinator; defaults to the one in the topology.
        hostfile: the cluster's hosts; defaults to those in the topology.
        notice_s: grace period between a termination signal and the exit of all processes; defaults to the
            cluster's `grace_period`.

    Returns:
        `run_dir`, `cluster`, `step` (of the latest checkpoint) and `complete`.

    Raises:
        ConfigError: the config, hosts, run directory or object store are unusable, or the cluster is already running.
        FleetError: the coordinator or the object store does not respond.
        LaunchError: the cluster failed and is not restarted, or it exceeded the grace period.
        ClusterLeftError: on SkyPilot or Kubernetes, the cluster left before the run was complete.
        ClusterReplacedError: another launcher has taken over the cluster.
        KeyboardInterrupt: the cluster left after Ctrl-C, or a second signal arrived.
    """
    config = load_config(recipe_path, overrides)
    topology = config.fleet()
    spec = topology.clusters[topology.index(cluster)]
    address = coordinator or config.object_store_path or topology.coordinator
    own_address = None if address else own_coordinator_address(topology)
    address = address or own_address
    if coordinator is not None and config.object_store_path is not None:
        raise ConfigError(
            "--coordinator: this fleet uses an object store (fabric.object_store) instead; remove the option"
        )
    if address is None:
        raise ConfigError(
            f"cluster {cluster} does not know where the coordinator is; give --coordinator HOST:PORT, or set "
            f"topology.coordinator (start one with `moe-fragment coordinator`)"
        )
    try:
        if config.object_store_path is None:
            check_address(address)
    except ValueError as error:
        raise ConfigError(f"--coordinator: {error}") from None
    if hostfile is not None and spec.is_on_platform:
        raise ConfigError(
            f"--hostfile: SkyPilot or Kubernetes chooses the hosts of {cluster}; remove the option"
        )
    hosts = hosts_of(spec, hostfile)
    notice_s = spec.grace_period_s if notice_s is None else notice_s
    reserve_s = MULTINODE_KILL_S if hosts else KILL_S
    if notice_s <= reserve_s:
        raise ConfigError(
            f"--grace-period: expected more than {format_duration(reserve_s)}, got "
            f"{format_duration(notice_s)}. The last {format_duration(reserve_s)} of the period are "
            "reserved for killing processes that have not exited"
        )
    arguments = rank_arguments(recipe_path, overrides, cluster, address, bool(config.script))
    supervise = partial(
        _supervise, recipe_path, config, spec, hosts, address, arguments, notice_s, quiet=quiet
    )
    if spec.is_on_platform:
        run_node(config, spec, arguments, notice_s, supervise, own_address)
    else:
        supervise()
    return {
        "run_dir": str(config.run_directory),
        "cluster": cluster,
        "step": max(saved_steps(config.run_directory / cluster), default=0),
        "complete": has_finished(config, cluster),
    }


def _supervise(
    recipe_path: Path,
    config: FleetConfig,
    spec: Cluster,
    hosts: Sequence[Host],
    address: str,
    arguments: Sequence[str],
    notice_s: float,
    *,
    quiet: bool,
) -> None:
    """Wait until the cluster's previous command is out of the way, then run its ranks."""
    directory = config.run_directory / spec.name
    check_cluster_list(config)
    report = _reporter(quiet)
    store = StoreAccess(config, spec.name)
    store.wait(report)
    wait_for_previous_fleet(config, spec.name, address, report)
    with after_previous_join(directory, config.fabric.join_timeout_s, report):
        if spec.is_on_platform:
            wait_for_unlock(directory)
        RunLock(directory).release()  # fail now if it is already running, before writing to its log
        _run_ranks(recipe_path, config, spec, hosts, address, arguments, notice_s, store, quiet=quiet)


def _reporter(quiet: bool) -> Callable[[str], None]:
    return (lambda _: None) if quiet else write_log


def _run_ranks(
    recipe_path: Path,
    config: FleetConfig,
    spec: Cluster,
    hosts: Sequence[Host],
    address: str,
    arguments: Sequence[str],
    notice_s: float,
    store: StoreAccess,
    *,
    quiet: bool,
) -> None:
    """Check this host, then run the cluster's ranks with `arguments` until they have finished or left."""
    cluster = spec.name
    directory = config.run_directory / cluster
    report = _reporter(quiet)
    is_job_step = True
    launcher: Callable[[], list[str]]
    if uses_srun(spec):
        launcher = partial(srun_command, spec, directory)
    elif spec.is_on_platform and spec.is_multinode:
        launcher = partial(attempt_command, spec, directory, config.fabric.join_timeout_s)
    else:
        is_job_step, launcher = False, launcher_command_factory(spec, hosts)

    def start_cluster(_name: str) -> Launcher:
        if is_job_step:
            JobStepState(directory).begin()
        with termination_signals_blocked():
            variables = supervisor.instance.environment()
            return Launcher.run([*launcher(), *arguments], directory, cluster, spec.size, variables)

    def run_cluster() -> bool:
        """Run the cluster until it exits, and return whether to start it again."""
        try:
            return supervisor.run(start_cluster, shutdown)
        except ConfigError as error:
            if not store.should_retry(error, progress.note if progress else report):
                raise
            supervisor.was_interrupted = True
            return True

    progress = None if quiet else ProgressLine(lambda: total_steps(config, cluster), config.name)
    with (
        stop_on_signals() as shutdown,
        contextlib.closing(progress) if progress else contextlib.nullcontext(),
    ):
        # In a job step, this host runs only its share of the ranks. Empty `hosts` would mean all of them.
        before_start(config, cluster, None if is_job_step else hosts, say=progress.note if progress else None)
        supervisor = ClusterSupervisor(config, cluster, address, progress, notice_s, multinode=bool(hosts))
        had_recipe_file = recipe_path.is_file()
        try:
            while run_cluster():
                shutdown.install()
                if shutdown.number:  # the signal arrived while the ranks were failing
                    break
                mark_not_training(directory)
                if not supervisor.was_interrupted:
                    supervisor.wait_for_fleet_exit()
                store.wait(progress.note if progress else report)
            if supervisor.finished_run.step is not None:
                supervisor.finished_run.conclude(progress.note if progress else report)
            elif supervisor.is_complete:
                supervisor.finished_run.announce()
        except ConfigError:
            if had_recipe_file and not recipe_path.exists():
                # Not bad input: a remote launch keeps the recipe in the run directory, and rewrites it when it retries.
                raise LaunchError(
                    f"cluster {cluster} cannot be restarted because its recipe {recipe_path} was deleted"
                ) from None
            raise
        except KeyboardInterrupt:
            if shutdown.requested_at_s is not None:
                raise
        if spec.is_on_platform:
            if (shutdown.number or supervisor.is_preempted) and not supervisor.is_complete:
                steps = saved_steps(directory)
                saved = f"its newest checkpoint is of step {steps[-1]}" if steps else "nothing was saved"
                raise ClusterLeftError(f"cluster {cluster} left before the run was complete; {saved}")
        elif shutdown.number == signal.SIGINT:
            raise KeyboardInterrupt
