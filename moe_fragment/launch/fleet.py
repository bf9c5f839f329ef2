"""Implements `moe-fragment launch`, which starts and supervises a run.

It starts one coordinator, plus a DeepSpeed launcher for each cluster. If any cluster is remote, every cluster runs
under `remote.supervisor`, which behaves like a local launcher.

Each cluster writes its output to `launcher.log` in its run directory. Progress is read from that file and from the run
log. If a cluster's failure ends the run, all clusters are stopped and the end of the failed cluster's log is shown.
"""

from __future__ import annotations

import contextlib
import math
import signal
import time
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

from moe_fragment.coordination import check_store
from moe_fragment.doctor import before_start
from moe_fragment.launch.address import start_coordinator
from moe_fragment.launch.attach import COMPLETE, ENDING, STARTED, DetachInterrupt, follow
from moe_fragment.launch.completion import ScriptAttempt, has_final_state, total_steps
from moe_fragment.launch.hosts import gpu_environment, visible_gpus
from moe_fragment.launch.late_sites import max_unreachable, overrides_to_start_without
from moe_fragment.launch.monitor import RunMonitor
from moe_fragment.launch.preflight import LaunchError, UnreachableError, count_gpus, validate_recipe
from moe_fragment.launch.processes import (
    Launcher,
    ShutdownHandler,
    environment,
    stop,
    stop_on_signals,
    supervisor_command,
)
from moe_fragment.launch.progress import ProgressLine
from moe_fragment.launch.restart_policy import RestartPolicy
from moe_fragment.launch.startup_phases import write_log
from moe_fragment.launch.topology_change import ChangeRelay, hand_over_if_needed, stop_running_launcher
from moe_fragment.observe.follow import is_waiting
from moe_fragment.prose import join_names
from moe_fragment.remote_storage.record import is_uploaded
from moe_fragment.run_directory import (
    LAUNCHED_CONFIG,
    LockHeldError,
    RunLock,
    is_final_checkpoint,
    is_restart_requested,
    make_directory,
    pop_restart_request,
    read_failed_over,
    saved_steps,
)
from moe_fragment.schema import ConfigError
from moe_fragment.schema.files import replace_text
from moe_fragment.settings.cluster_list import check_cluster_list
from moe_fragment.settings.epochs import files_changed
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.recipe import Recipe, load_config
from moe_fragment.topology import Topology
from moe_fragment.units import format_duration

_POLL_S = 0.5
_MAX_ATTEMPTS = 3
"""Maximum number of times the fleet is started if it keeps losing a cluster during the final steps."""


def launch(
    recipe_path: Path, overrides: Sequence[str], *, quiet: bool = False, accepted: bool = False
) -> dict[str, Any]:
    """Run a recipe or script on all clusters until it is complete, or follow it if it is already running.

    Args:
        recipe_path: a recipe, or a fleet config whose `script` is set.
        overrides: config changes of the form `section.field=value`.
        quiet: whether to hide progress output.
        accepted: whether the model has been validated already.

    Returns:
        a summary with the run's directory, steps, tokens, losses and traffic. Its key `elsewhere` lists the clusters
        whose checkpoints are on remote hosts; `moe-fragment collect` fetches them.

    Raises:
        ConfigError: the config is invalid, or its run directory or object store cannot be used.
        LaunchError: a cluster failed and the run cannot continue.
    """
    config = load_config(recipe_path, overrides)
    if names := [cluster.name for cluster in config.fleet().clusters if cluster.is_on_platform]:
        raise ConfigError(
            f"topology: cluster {names[0]} runs on SkyPilot or Kubernetes, where `launch` cannot start it; "
            "write its job with `moe-fragment jobs`"
        )
    run = config.run_directory
    is_change = bool(check_cluster_list(config)) and not config.is_in(run / LAUNCHED_CONFIG)
    complete = is_complete(config)
    if config.object_store_path is not None and not complete:
        check_store(config.object_store_path)
    while not complete:
        try:
            if run.is_dir() and not is_change:
                RunLock(run).release()
            _launch(recipe_path, overrides, config, quiet=quiet, accepted=accepted)
            complete = True
        except LockHeldError:
            if not config.is_in(run / LAUNCHED_CONFIG):
                raise
            complete = follow(config, quiet=quiet)
    remote = [cluster.name for cluster in config.fleet().clusters if not cluster.is_local]
    return {**result(run), "elsewhere": remote}


def _launch(
    recipe_path: Path, overrides: Sequence[str], config: FleetConfig, *, quiet: bool, accepted: bool
) -> None:
    topology, run = config.fleet(), config.run_directory
    progress = None if quiet else ProgressLine(lambda: total_steps(config), config.name)
    with (
        stop_on_signals() as shutdown,
        contextlib.closing(progress) if progress else contextlib.nullcontext(),
        contextlib.ExitStack() as stack,
    ):
        before_start(config, say=progress.note if progress else None)
        local = [cluster for cluster in topology.clusters if cluster.is_local]
        needs_gpus = any(cluster.accelerator != "cpu" for cluster in local)
        gpus = 0
        if config.script:
            gpus = count_gpus() if needs_gpus else 0
        elif needs_gpus or (
            (local or topology.has_accelerators) and not (accepted or _was_started_before(config))
        ):
            on_poll = progress.check if progress else None
            gpus = validate_recipe(recipe_path, overrides, on_poll, progress.note if progress else write_log)
        devices = place_ranks(topology, gpus)
        report = progress.note if progress else lambda _: None
        stop_running_launcher(config, report)
        lock = RunLock(run)
        stack.callback(lock.release)
        relay = ChangeRelay(run)
        shutdown.on_signal = lambda: lock.set_status(ENDING)
        replace_text(run / LAUNCHED_CONFIG, config.dump())
        for name in topology.names:
            make_directory(run / name)
        lock.set_status(STARTED)

        def run_previous(path: Path, previous: FleetConfig) -> None:
            on_gpus = any(spec.is_local and spec.accelerator != "cpu" for spec in previous.fleet().clusters)
            places = place_ranks(previous.fleet(), count_gpus() if on_gpus else 0)
            _run_attempt(
                path, [], previous, places, progress, shutdown, _failed_over_clusters(previous), relay
            )

        hand_over_if_needed(config, run_previous, report)
        if progress is not None:
            progress.note(_start_message(config, topology))
        attempts = 0
        while attempts < _MAX_ATTEMPTS:
            optional = _failed_over_clusters(config)
            try:
                all_succeeded = _run_attempt(
                    recipe_path, overrides, config, devices, progress, shutdown, optional, relay
                )
            except UnreachableError as error:
                overrides = [*overrides, *overrides_to_start_without(config, optional, error)]
                config = load_config(recipe_path, overrides)
                report(f"cluster {error.cluster} is unreachable, so the run resumes without it")
                continue
            if relay.is_requested:
                raise DetachInterrupt(
                    f"another `moe-fragment launch` is taking over run {config.name} with a new topology, so this "
                    "launcher has stopped"
                )
            message = "some clusters missed the final step; restarting all from the newest restorable step"
            if reasons := [reason for name in topology.names if (reason := pop_restart_request(run / name))]:
                message = f"{reasons[0]}; restarting all clusters"
            elif all_succeeded:
                lock.set_status(COMPLETE)
                return
            else:
                attempts += 1
            if progress is not None:
                progress.note(message)
    raise LaunchError(
        f"run {config.name} is incomplete after being started {_MAX_ATTEMPTS} times. Each time, a cluster "
        f"failed and missed the final step. Check {run}/CLUSTER/launcher.log, then launch the run again."
    )


def result(run: Path) -> dict[str, Any]:
    """Return the summary of a run that `launch --json` prints. The `warnings` key is present only if there are any.

    Warnings report experts whose weights are untrained or out of date.
    """
    from moe_fragment.observe import RunLog

    summary = RunLog(run).summary()
    keys = ("steps", "tokens", "final_loss", "eval_loss", "wan_bytes", "clusters", "emulated")
    warnings = {"warnings": summary["warnings"]} if summary["warnings"] else {}
    return {"run_dir": str(run), **{key: summary[key] for key in keys}, **warnings}


def _failed_over_clusters(config: FleetConfig) -> list[str]:
    """Return the clusters that the run no longer needs because their experts failed over to other clusters."""
    names = config.fleet().names
    known = {lost for name in names for lost in read_failed_over(config.run_directory / name)}
    return [name for name in names if name in known or name in config.placement.failed_over]


def is_complete(recipe: FleetConfig) -> bool:
    """Return whether this exact recipe has already been trained to its final step, so launching can be skipped.

    Always False if the config runs a user's training script, because the script, or anything that it imports or reads,
    may have changed.
    """
    if not isinstance(recipe, Recipe):
        return False
    adopted = _failed_over_clusters(recipe)
    directories = [recipe.run_directory / name for name in recipe.fleet().names if name not in adopted]
    if recipe.train.epochs and any(files_changed(recipe, directory.name) for directory in directories):
        return False
    last = total_steps(recipe)
    saved = all(
        last in saved_steps(directory) and is_final_checkpoint(directory, last) for directory in directories
    )
    if saved and (address := recipe.remote_storage_path):
        saved = all(is_uploaded(directory, address, last) for directory in directories)
    return saved and _was_started_before(recipe)


def _was_started_before(config: FleetConfig) -> bool:
    """Return whether every cluster has already started training with this exact config.

    If so, the config does not need to be validated again.
    """
    written = [config.run_directory / name / "recipe.yaml" for name in config.fleet().names]
    return all(config.is_in(path) for path in written)


def place_ranks(topology: Topology, gpus: int) -> dict[str, list[int | str]]:
    """Assign a device to each rank of each local cluster, given the number of GPUs on this machine.

    GPU ranks get distinct GPUs, named as in `CUDA_VISIBLE_DEVICES`. CPU ranks are numbered from 0 in each cluster.

    Raises:
        ConfigError: the machine has fewer GPUs than the topology needs.
    """
    local = [cluster for cluster in topology.clusters if cluster.is_local]
    needed = sum(cluster.size for cluster in local if cluster.accelerator != "cpu")
    if gpus < needed:
        raise ConfigError(
            f"topology.clusters: {needed} ranks need a GPU each, this machine has {gpus}; use fewer processes, "
            "or set `accelerator: cpu` on the clusters"
        )
    free: Iterator[int | str] = iter(visible_gpus() or range(gpus))
    return {
        cluster.name: list(
            range(cluster.size) if cluster.accelerator == "cpu" else islice(free, cluster.size)
        )
        for cluster in local
    }


def _preempt_all(launchers: Sequence[Launcher]) -> None:
    """Send SIGINT to each cluster's launcher, so that the cluster saves a checkpoint and exits.

    A run is normally stopped through the coordinator. This function is the fallback for a coordinator that was started
    separately, which this process does not control.
    """
    for launcher in launchers:
        if launcher.process.poll() is None:
            launcher.process.send_signal(signal.SIGINT)


def _saving_clusters(launchers: Sequence[Launcher]) -> list[str]:
    """Return the clusters that will save a checkpoint if the run stops now.

    A cluster saves only if it is training and none of its processes is paused by a signal or a debugger.
    """
    return [launcher.cluster for launcher in launchers if launcher.is_training and not launcher.is_frozen()]


def _failed_for_restart(launcher: Launcher) -> bool:
    """Return whether a cluster has failed in a way that a restart of all clusters resolves."""
    return bool(launcher.process.poll()) and is_restart_requested(launcher.log.parent)


def _start_message(config: FleetConfig, topology: Topology) -> str:
    ranks = join_names(f"{n} ({size})" for n, size in zip(topology.names, topology.sizes, strict=True))
    links = ", joined by emulated links" if config.fabric.emulate else ""
    return f"starting clusters {ranks}{links}\ntheir output is in {config.run_directory}/CLUSTER/launcher.log"


def _run_attempt(
    recipe_path: Path,
    overrides: Sequence[str],
    config: FleetConfig,
    devices: dict[str, list[int | str]],
    progress: ProgressLine | None,
    shutdown: ShutdownHandler,
    optional: Sequence[str],
    relay: ChangeRelay,
) -> bool:
    """Start all clusters and wait for them to exit. No process is left running afterwards.

    Returns:
        whether every cluster other than the `optional` ones succeeded, or the run has finished without it.

    Raises:
        UnreachableError: training has not begun, because a cluster's host does not answer.
        LaunchError: too few clusters remain, or a cluster cannot start.
        KeyboardInterrupt: the run was interrupted. Clusters that were training have saved a checkpoint.
    """
    run, topology, coordinator = config.run_directory, config.fleet(), None
    launchers: list[Launcher] = []
    shutdown.install()
    try:
        coordinator = start_coordinator(config)
        address = coordinator.address if coordinator else config.object_store_path or topology.coordinator
        assert address is not None
        secret = coordinator.secret if coordinator else ""

        def start_cluster(name: str) -> Launcher:
            if topology.is_local:
                return Launcher.start_local(
                    recipe_path,
                    overrides,
                    run / name,
                    name,
                    devices[name],
                    address,
                    secret,
                    bool(config.script),
                )
            cluster = topology.clusters[topology.index(name)]
            variables = {**environment(secret=secret), **gpu_environment(cluster, devices.get(name, ()))}
            command = supervisor_command(recipe_path, overrides, name, address)
            return Launcher.run(command, run / name, name, cluster.size, variables)

        script = ScriptAttempt(config, topology.names) if config.script else None
        launchers.extend(map(start_cluster, topology.names))
        policy = RestartPolicy(
            launchers,
            start_cluster,
            config.min_clusters,
            optional=optional,
            max_unreachable=max_unreachable(config, optional),
            needs_all=config.mode.needs_all_clusters and config.fabric.failover_after_s is None,
            is_waiting=lambda name: config.fabric.failover_after_s is None and is_waiting(run / name),
            frozen_s=config.fabric.heartbeat_timeout_s,
            report=progress.note if progress else lambda _: None,
            script=script,
        )
        monitor = (
            RunMonitor(run, topology.names, progress, sync_every=config.sync.every) if progress else None
        )
        stop_timeout_s = config.fabric.quorum_timeout_s + max(
            spec.grace_period_s for spec in topology.clusters
        )
        failed, has_begun, stop_announced = None, False, False
        restart_deadline_s = math.inf
        if coordinator is not None or not topology.is_local:
            shutdown.has_work_to_save = lambda: has_begun or any(each.started_training for each in launchers)
            shutdown.graceful_stop = coordinator.stop if coordinator else partial(_preempt_all, launchers)
        while failed is None and any(launcher.process.poll() is None for launcher in launchers):
            if coordinator is not None and (event := coordinator.check()):
                if shutdown.requested_at_s is not None:
                    coordinator.stop()  # the request died with the previous coordinator
                for launcher in launchers:
                    launcher.note(event)
                if progress is not None:
                    progress.note(event)
            if monitor is not None:
                monitor.refresh(launchers)
            time.sleep(_POLL_S)
            if shutdown.requested_at_s is None:
                relay.poll(address, secret)
                if topology.is_local and any(map(_failed_for_restart, launchers)):
                    restart_deadline_s = min(restart_deadline_s, time.monotonic() + stop_timeout_s)
                    if time.monotonic() < restart_deadline_s:
                        continue  # the other clusters stop too
                failed = policy.poll()
                has_begun = has_begun or any(launcher.started_training for launcher in launchers)
            elif not (saving := _saving_clusters(launchers)):
                break
            elif time.monotonic() - shutdown.requested_at_s > stop_timeout_s:
                report = progress.note if progress else write_log
                unfinished = "saved and uploaded" if config.remote_storage_path else "saved"
                report(
                    f"killing cluster {join_names(saving)}, which has not {unfinished} after "
                    f"{format_duration(stop_timeout_s)}; raise its grace_period in the topology"
                )
                raise KeyboardInterrupt
            elif progress is not None and not stop_announced:
                progress.note(
                    "waiting for the clusters to finish their step and save; interrupt again to kill them"
                )
                stop_announced = True
        if shutdown.requested_at_s is not None:
            raise KeyboardInterrupt
        if failed is None and monitor is not None:
            monitor.refresh(launchers)
        if failed is None and script is not None:
            failed = next(filter(script.failed_after_training, launchers), None)
        unsuccessful = [
            launcher.cluster
            for launcher in launchers
            if launcher.process.poll() and launcher.cluster not in optional
        ]
    finally:
        shutdown.graceful_stop = None
        stop(launchers)
        if coordinator is not None:
            coordinator.close()
    if failed is not None and failed.is_unreachable and not has_begun:
        raise UnreachableError(failed.failure_report(), failed.cluster)
    if failed is not None:
        raise LaunchError(failed.failure_report())
    return not unsuccessful or has_final_state(config, unsuccessful)
