"""`moe-fragment launch`: a coordinator and one deepspeed launcher per cluster, watched until the run is complete.

In a fleet with clusters elsewhere each is held by a `tether` instead, which looks the same from here. Whatever they
print goes to `launcher.log` in each cluster's run directory; what a person wants to see while it runs is read from
there and from the run log. When one cluster ends badly, the others are ended too and the end of its log is shown.
"""

from __future__ import annotations

import contextlib
import signal
import time
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

from moe_fragment.coordination import check_store
from moe_fragment.doctor import before_start
from moe_fragment.launch.address import coordinator_for
from moe_fragment.launch.attach import COMPLETE, ENDING, STARTED, follow
from moe_fragment.launch.hosts import making_visible, visible_gpus
from moe_fragment.launch.monitor import RunView
from moe_fragment.launch.preflight import LaunchError, accept
from moe_fragment.launch.processes import (
    Interruption,
    Launcher,
    environment,
    stop,
    stop_on_signals,
    tethered,
)
from moe_fragment.launch.progress import ProgressLine
from moe_fragment.launch.restart_policy import Recovery
from moe_fragment.run_directory import (
    HeldError,
    RunLock,
    adopted_by,
    asked_again,
    check_cluster_list,
    is_merged,
    make_directory,
    saved_steps,
)
from moe_fragment.schema import ConfigError
from moe_fragment.settings.epochs import files_changed, total_steps
from moe_fragment.settings.recipe import Recipe
from moe_fragment.topology import Topology

_POLL_S = 0.5
_RECIPE = ".launched.yaml"
"""In the run directory: what is launched now."""
_LIVES = 3
"""How often a fleet is started that has lost a cluster on its last steps."""


def launch(
    recipe_path: Path, overrides: Sequence[str], *, quiet: bool = False, accepted: bool = False
) -> dict[str, Any]:
    """Run the fleet of a recipe until it is complete; if another launch does, show that.

    Args:
        recipe_path: the recipe.
        overrides: changes to it, `section.field=value`.
        quiet: no progress.
        accepted: the model has been checked already.

    Returns:
        run_dir, steps, tokens, final_loss, eval_loss, wan_bytes by channel, clusters; and which of them are elsewhere,
        so that `collect` can fetch their checkpoints; `warnings` if experts are untrained or stale.

    Raises:
        ConfigError: the recipe is wrong, or its run directory or the store of `fabric.through` cannot be used.
        LaunchError: a cluster ended badly.
    """
    recipe = Recipe.load(recipe_path, overrides)
    run = recipe.run_directory
    check_cluster_list(run, recipe.fleet().names)
    complete = is_complete(recipe)
    if recipe.meeting_place is not None and not complete:
        check_store(recipe.meeting_place)
    while not complete:
        try:
            if run.is_dir():
                RunLock(run).release()
            _launch(recipe_path, overrides, recipe, quiet=quiet, accepted=accepted)
            complete = True
        except HeldError:
            if not recipe.is_in(run / _RECIPE):
                raise
            complete = follow(recipe, quiet=quiet)
    elsewhere = [cluster.name for cluster in recipe.fleet().clusters if not cluster.is_local]
    return {**result(run), "elsewhere": elsewhere}


def _launch(
    recipe_path: Path, overrides: Sequence[str], recipe: Recipe, *, quiet: bool, accepted: bool
) -> None:
    topology, run = recipe.fleet(), recipe.run_directory
    progress = None if quiet else ProgressLine(lambda: total_steps(recipe), recipe.name)
    with (
        stop_on_signals() as interruption,
        contextlib.closing(progress) if progress else contextlib.nullcontext(),
        contextlib.ExitStack() as stack,
    ):
        before_start(recipe, say=progress.note if progress else None)
        here = [cluster for cluster in topology.clusters if cluster.is_local]
        needs_gpus = any(cluster.accelerator != "cpu" for cluster in here)
        gpus = 0
        if needs_gpus or (here and not (accepted or _has_begun(recipe))):
            gpus = accept(recipe_path, overrides, progress.check if progress else None)
        devices = place_ranks(topology, gpus)
        lock = RunLock(run)
        stack.callback(lock.release)
        interruption.first = lambda: lock.say(ENDING)
        (run / _RECIPE).write_text(recipe.dump(), encoding="utf-8")
        for name in topology.names:
            make_directory(run / name)
        lock.say(STARTED)
        if progress is not None:
            progress.note(_beginning(recipe, topology))
        lives = 0
        while lives < _LIVES:
            whole = _run(recipe_path, overrides, recipe, devices, progress, interruption, _adopted(recipe))
            said = "not all clusters have seen the end: all go on from what they have together"
            if whys := [why for name in topology.names if (why := asked_again(run / name))]:
                said = f"{whys[0]}; all clusters start again"
            elif whole:
                lock.say(COMPLETE)
                return
            else:
                lives += 1
            if progress is not None:
                progress.note(said)
    raise LaunchError(
        f"run {recipe.name} came to its end {_LIVES} times without all clusters; start it again"
    )


def result(run: Path) -> dict[str, Any]:
    """What `launch --json` prints."""
    from moe_fragment.observe import RunLog

    summary = RunLog(run).summary()
    keys = ("steps", "tokens", "final_loss", "eval_loss", "wan_bytes", "clusters", "emulated")
    warnings = {"warnings": summary["warnings"]} if summary["warnings"] else {}
    return {"run_dir": str(run), **{key: summary[key] for key in keys}, **warnings}


def _adopted(recipe: Recipe) -> list[str]:
    """Clusters that the run can do without, as others hold their experts; see `fabric.adopt_after`."""
    names = recipe.fleet().names
    known = {one for name in names for one in adopted_by(recipe.run_directory / name)}
    return [name for name in names if name in known]


def is_complete(recipe: Recipe) -> bool:
    """Whether this very recipe has been run to its end already, so that there is nothing to start."""
    adopted = _adopted(recipe)
    directories = [recipe.run_directory / name for name in recipe.fleet().names if name not in adopted]
    if recipe.train.epochs and any(files_changed(recipe, directory.name) for directory in directories):
        return False
    last = total_steps(recipe)
    saved = all(last in saved_steps(directory) and is_merged(directory, last) for directory in directories)
    return saved and _has_begun(recipe)


def _has_begun(recipe: Recipe) -> bool:
    """Whether every cluster has trained by this very recipe, so that it is known to be possible."""
    written = [recipe.run_directory / name / "recipe.yaml" for name in recipe.fleet().names]
    return all(recipe.is_in(path) for path in written)


def place_ranks(topology: Topology, gpus: int) -> dict[str, list[int | str]]:
    """A device for each rank of each cluster here: GPUs no other uses, or numbers from 0 for ranks on the CPU.

    GPUs are those that the environment makes visible, by its names.

    Args:
        topology: clusters whose accelerator is `cpu` need none.
        gpus: of this machine.

    Raises:
        ConfigError: the machine has fewer GPUs than the topology needs.
    """
    here = [cluster for cluster in topology.clusters if cluster.is_local]
    needed = sum(cluster.size for cluster in here if cluster.accelerator != "cpu")
    if gpus < needed:
        raise ConfigError(
            f"topology.clusters: {needed} ranks need a GPU each, this machine has {gpus}; use fewer processes, "
            f"or accelerator: cpu"
        )
    free: Iterator[int | str] = iter(visible_gpus() or range(gpus))
    return {
        cluster.name: list(
            range(cluster.size) if cluster.accelerator == "cpu" else islice(free, cluster.size)
        )
        for cluster in here
    }


def _send_away(launchers: Sequence[Launcher]) -> None:
    """Have each cluster elsewhere save and leave, where no coordinator of this launch can tell them all to stop."""
    for launcher in launchers:
        if launcher.process.poll() is None:
            launcher.process.send_signal(signal.SIGINT)


def _beginning(recipe: Recipe, topology: Topology) -> str:
    ranks = " and ".join(f"{n} ({size})" for n, size in zip(topology.names, topology.sizes, strict=True))
    links = ", joined by emulated links" if recipe.fabric.emulate else ""
    return (
        f"starting clusters {ranks}{links}\nwhat they print is in {recipe.run_directory}/CLUSTER/launcher.log"
    )


def _run(
    recipe_path: Path,
    overrides: Sequence[str],
    recipe: Recipe,
    devices: dict[str, list[int | str]],
    progress: ProgressLine | None,
    interruption: Interruption,
    spares: Sequence[str],
) -> bool:
    """Start all clusters and wait until those that are left have come to the end; nothing of them is left.

    It can do without `spares`.

    Returns:
        whether that was all of them.

    Raises:
        LaunchError: too few are left, or one can never run.
        KeyboardInterrupt: it was interrupted; the clusters have saved where they were, if they had begun to train.
    """
    run, topology, hosted = recipe.run_directory, recipe.fleet(), None
    launchers: list[Launcher] = []
    interruption.listen()
    try:
        hosted = coordinator_for(recipe)
        address = hosted.address if hosted else recipe.meeting_place or topology.coordinator
        assert address is not None
        secret = hosted.secret if hosted else ""

        def begin(name: str) -> Launcher:
            if topology.is_local:
                return Launcher.begin(
                    recipe_path, overrides, run / name, name, devices[name], address, secret
                )
            own = topology.clusters[topology.index(name)]
            variables = {**environment(secret=secret), **making_visible(own, devices.get(name, ()))}
            command = tethered(recipe_path, overrides, name, address)
            return Launcher.run(command, run / name, name, own.size, variables)

        launchers.extend(map(begin, topology.names))
        recovery = Recovery(
            launchers,
            begin,
            recipe.least_clusters,
            spares=spares,
            needs_all=recipe.chain is not None and recipe.fabric.adopt_after_s is None,
            frozen_s=recipe.fabric.heartbeat_timeout_s,
            say=progress.note if progress else lambda _: None,
        )
        view = RunView(run, topology.names, progress) if progress else None
        failed, told = None, False
        while failed is None and any(launcher.process.poll() is None for launcher in launchers):
            if hosted is not None and (happened := hosted.check()):
                for launcher in launchers:
                    launcher.note(happened)
                if progress is not None:
                    progress.note(happened)
            if view is not None:
                view.refresh(launchers)
            time.sleep(_POLL_S)
            if interruption.asked_at_s is None:
                failed = recovery.look()
                if recovery.has_begun and (hosted is not None or not topology.is_local):
                    interruption.politely = hosted.stop if hosted else partial(_send_away, launchers)
            elif time.monotonic() - interruption.asked_at_s > recipe.fabric.quorum_timeout_s:
                raise KeyboardInterrupt
            elif progress is not None and not told:
                progress.note("the clusters finish their step and save; interrupt again to end them at once")
                told = True
        if interruption.asked_at_s is not None:
            raise KeyboardInterrupt
        if failed is None and view is not None:
            view.refresh(launchers)
        whole = not any(launcher.process.poll() for launcher in launchers if launcher.cluster not in spares)
    finally:
        interruption.politely = None
        stop(launchers)
        if hosted is not None:
            hosted.close()
    if failed is not None:
        raise LaunchError(failed.story())
    return whole
