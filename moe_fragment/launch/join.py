"""`moe-fragment join`: one cluster of a fleet whose others run elsewhere, watched until the run is complete.

It stands around the deepspeed launcher of the cluster: starts it again when it dies and the others go on, and on
SIGTERM, SIGHUP or Ctrl-C has the cluster save and leave, which that launcher cannot; see `notice`.
"""

from __future__ import annotations

import contextlib
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from moe_fragment.coordination import FleetError, check_store, fleet_trains, store_trains
from moe_fragment.coordination.object_store import is_store
from moe_fragment.doctor import before_start
from moe_fragment.launch.hosts import hosts_of, launcher_for
from moe_fragment.launch.monitor import RunView
from moe_fragment.launch.preemption import AFTER_A_MERGE, NOW, STAY, Notice
from moe_fragment.launch.preflight import LaunchError
from moe_fragment.launch.processes import (
    Interruption,
    Launcher,
    environment,
    sheltered,
    stop,
    stop_on_signals,
    training,
)
from moe_fragment.launch.progress import ProgressLine
from moe_fragment.launch.restart_policy import BAD_INPUT, Recovery
from moe_fragment.run_directory import RunLock, asked_again, check_cluster_list, is_merged, saved_steps
from moe_fragment.schema import ConfigError
from moe_fragment.settings.epochs import total_steps
from moe_fragment.settings.recipe import Recipe
from moe_fragment.topology.topology import check_address
from moe_fragment.units import format_duration

_POLL_S = 0.5
_KILL_S, _FAREWELL_S = 1.0, 10.0
"""Part of the notice that is kept for ending what has not left, on this machine and on several hosts."""


def join(
    recipe_path: Path,
    cluster: str,
    overrides: Sequence[str] = (),
    *,
    coordinator: str | None = None,
    hostfile: Path | None = None,
    notice_s: float = 30.0,
    quiet: bool = False,
) -> dict[str, Any]:
    """Run one cluster until the run is complete, or until it is told to leave.

    Args:
        recipe_path: the recipe, the same for all clusters.
        cluster: which one.
        overrides: changes to the recipe.
        coordinator: its `host:port`; default the topology's.
        hostfile: the cluster's hosts; default the topology's.
        notice_s: longest time from a signal to the end of all processes.
        quiet: no progress.

    Returns:
        run_dir, cluster, step (the newest checkpoint's), complete.

    Raises:
        ConfigError: the recipe is wrong, or does not fit the cluster, the hosts or the run directory; the cluster
            trains there already; or the store of `fabric.through` cannot be used.
        FleetError: no coordinator answers.
        LaunchError: the cluster ended badly and is not started again, or could not leave in time.
        KeyboardInterrupt: Ctrl-C, after the cluster has left; or a second signal.
    """
    recipe = Recipe.load(recipe_path, overrides)
    topology = recipe.fleet()
    own = topology.clusters[topology.index(cluster)]
    address = coordinator or recipe.meeting_place or topology.coordinator
    if coordinator is not None and recipe.meeting_place is not None:
        raise ConfigError(
            "--coordinator: the clusters of this recipe meet in a store (fabric.through), and connect to none"
        )
    if address is None:
        raise ConfigError(
            f"cluster {cluster} does not know where the coordinator is; give --coordinator HOST:PORT, or set "
            f"topology.coordinator (start one with `moe-fragment coordinator`)"
        )
    try:
        if recipe.meeting_place is None:
            check_address(address)
    except ValueError as error:
        raise ConfigError(f"--coordinator: {error}") from None
    hosts = hosts_of(own, hostfile)
    reserve_s = _FAREWELL_S if hosts else _KILL_S
    if notice_s <= reserve_s:
        raise ConfigError(
            f"--notice: expected more than {format_duration(reserve_s)}, which are kept for ending what has not left, "
            f"got {format_duration(notice_s)}"
        )
    directory = recipe.run_directory / cluster
    check_cluster_list(recipe.run_directory, topology.names)
    RunLock(directory).release()  # who trains there already would be refused too late, and in the other's log
    launcher = launcher_for(own, hosts)
    words = training(recipe_path, overrides, cluster, address)

    def begin(_name: str) -> Launcher:
        with sheltered():
            return Launcher.run([*launcher(), *words], directory, cluster, own.size, environment())

    progress = None if quiet else ProgressLine(lambda: total_steps(recipe), recipe.name)
    with (
        stop_on_signals() as interruption,
        contextlib.closing(progress) if progress else contextlib.nullcontext(),
    ):
        before_start(recipe, cluster, hosts, say=progress.note if progress else None)
        watch = _Watch(recipe, cluster, address, progress, notice_s, spread=bool(hosts))
        had_recipe_file = recipe_path.is_file()
        try:
            while watch.run(begin, interruption):
                watch.wait_for_the_others()
        except ConfigError:
            if had_recipe_file and not recipe_path.exists():
                # Not bad input: a remote launch keeps the recipe in the run directory, and rewrites it when it retries.
                raise LaunchError(
                    f"cluster {cluster} cannot be restarted because {recipe_path} was deleted"
                ) from None
            raise
        except KeyboardInterrupt:
            if interruption.asked_at_s is not None:
                raise
        if interruption.number == signal.SIGINT:
            raise KeyboardInterrupt
    return {
        "run_dir": str(recipe.run_directory),
        "cluster": cluster,
        "step": max(saved_steps(directory), default=0),
        "complete": watch.is_complete,
    }


class _Watch:
    """Over one cluster, from its first start to its end.

    Args:
        recipe: the run.
        cluster: its name.
        address: of the coordinator.
        progress: shows it; None for nothing.
        notice_s: see `join`.
        spread: whether it has several hosts.
    """

    def __init__(
        self,
        recipe: Recipe,
        cluster: str,
        address: str,
        progress: ProgressLine | None,
        notice_s: float,
        *,
        spread: bool,
    ) -> None:
        self._recipe, self._cluster, self._address = recipe, cluster, address
        self._progress, self._notice_s, self._spread = progress, notice_s, spread
        self._directory = recipe.run_directory / cluster
        self._notice, self._told = Notice(self._directory), STAY

    @property
    def is_complete(self) -> bool:
        """Whether the cluster has seen the end of the run."""
        steps = total_steps(self._recipe, self._cluster)
        return steps > 0 and is_merged(self._directory, steps)

    def wait_for_the_others(self) -> None:
        """All clusters end, to start again together."""
        patience_s = time.monotonic() + self._recipe.fabric.quorum_timeout_s
        while self._fleet_goes_on() and time.monotonic() < patience_s:
            time.sleep(_POLL_S)

    def run(self, begin: Callable[[str], Launcher], interruption: Interruption) -> bool:
        """Start the cluster, and watch it until it is through or has left; no process of it is left then.

        Returns:
            whether it is to be started once more, like all others.
        """
        recipe, name = self._recipe, self._cluster
        interruption.listen()
        if is_store(self._address):
            check_store(self._address)
        else:
            if self._progress is not None:
                self._progress.wait(f"calling the coordinator at {self._address}")
            fleet_trains(self._address, recipe.fabric.exchange_timeout_s)  # it answers
        self._say(f"starting cluster {name}; what it prints is in {self._directory}/launcher.log")
        launchers = [begin(name)]
        frozen_s = recipe.fabric.heartbeat_timeout_s
        recovery = Recovery(launchers, begin, 0, frozen_s=frozen_s, say=self._say)
        view = RunView(recipe.run_directory, (name,), self._progress) if self._progress else None
        ended = None
        try:
            while launchers[0].process.poll() != 0:
                time.sleep(_POLL_S)
                if view is not None:
                    view.refresh(launchers)
                launcher = launchers[0]
                if interruption.asked_at_s is not None:
                    self._send_away(launcher, time.monotonic() - interruption.asked_at_s)
                    continue
                if launcher.process.poll() and launcher is not ended:
                    ended = launcher
                    if not self._fleet_goes_on():
                        raise _bad_end(launcher)
                if (failed := recovery.look()) is not None:
                    raise _bad_end(failed)
                # Before its first step there is nothing to save.
                interruption.politely = (lambda: None) if _trains(launchers[0]) else None
        finally:
            interruption.politely = None
            self._end(launchers[0])
        if interruption.asked_at_s is None and not (self.is_complete or recipe.train.is_trial):
            if why := asked_again(self._directory):
                self._say(f"{why}; all clusters start again")
                return True
            raise LaunchError(
                f"run {recipe.name} has stopped before its end: another cluster has left, and the others cannot go on "
                f"without it; start every cluster again with the same command"
            )
        return False

    def _fleet_goes_on(self) -> bool:
        """Whether there is a fleet for the cluster to come back to; a coordinator that is away does not tell."""
        if self._is_needed:
            return False
        try:
            if is_store(self._address):
                return store_trains(self._address, self._recipe.fabric.heartbeat_timeout_s)
            return fleet_trains(self._address, 1.0)
        except FleetError:
            return True

    @property
    def _is_needed(self) -> bool:
        """Whether the others cannot go on without it."""
        return self._recipe.least_clusters == len(self._recipe.fleet().names)

    def _send_away(self, launcher: Launcher, since_s: float) -> None:
        """Have the cluster leave; called until it has.

        Raises:
            LaunchError: it has ended in another way, or has no time left.
        """
        if launcher.process.poll():
            raise _bad_end(launcher)
        if since_s > self._notice_s - (_FAREWELL_S if self._spread else _KILL_S):
            raise LaunchError(
                f"cluster {self._cluster} had not saved after {format_duration(since_s)} and was ended (--notice); it "
                f"comes back from its last checkpoint"
            )
        what = NOW if since_s > self._notice_s / 2 else AFTER_A_MERGE
        if what == self._told:
            return
        try:
            self._notice.give(what)
        except OSError:
            return  # the disk is full; perhaps there is room at the next look
        if self._told == STAY:
            others = (
                "; the run ends with it, as the others cannot go on without it" if self._is_needed else ""
            )
            self._say(
                f"cluster {self._cluster} finishes its step, saves and leaves, within "
                f"{format_duration(self._notice_s)}{others}; another signal ends it at once"
            )
        self._told = what

    def _end(self, launcher: Launcher) -> None:
        """End what is left of the cluster."""
        if self._spread and launcher.process.poll() is None:
            launcher.process.send_signal(signal.SIGINT)  # it ends the ranks on all hosts
            with contextlib.suppress(subprocess.TimeoutExpired):
                launcher.process.wait(_FAREWELL_S)
        launcher.kill()
        stop([launcher])
        if self._told != STAY:  # it may have ended before it was told
            self._notice.end()

    def _say(self, sentence: str) -> None:
        if self._progress is not None:
            self._progress.note(sentence)


def _trains(launcher: Launcher) -> bool:
    return launcher.process.poll() is None and launcher.trains


def _bad_end(launcher: Launcher) -> Exception:
    """What a cluster has ended of."""
    kind = ConfigError if launcher.process.returncode == BAD_INPUT else LaunchError
    return kind(launcher.story())
