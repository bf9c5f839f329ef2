"""Decide which failed clusters the launcher restarts, and when."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Sequence

from moe_fragment.launch.completion import ScriptAttempt
from moe_fragment.launch.exit_record import ExitKind
from moe_fragment.launch.processes import Launcher

_FIRST_WAIT_S = 1.0
_MAX_STARTS = 6
"""Maximum number of consecutive starts of one cluster. The delay doubles with each restart."""
_STEADY_S = 30.0
"""A cluster's restart count is reset once it has trained for this many seconds."""
_POLL_S = 2.0
BAD_INPUT = 2
"""Exit code for invalid input, which a restart would not fix."""


class RestartPolicy:
    """Restarts failed clusters with exponential backoff while enough other clusters keep training.

    Args:
        launchers: the launcher of each cluster. A restarted cluster's entry is replaced in place.
        start_cluster: starts the cluster with the given name.
        min_clusters: the number of clusters that must keep running. Pass 0 if `launchers` is only part of the fleet.
        optional: clusters that may fail to start without ending the run.
        needs_all: whether training needs every cluster, as a cross-cluster pipeline does. If so, the run ends when a
            cluster reaches its restart limit.
        is_waiting: returns whether the named cluster has paused to wait for a failed cluster. If so, the run ends
            when the failed cluster reaches its restart limit.
        frozen_s: how long a process may stay suspended (SIGSTOP) before its cluster is killed. By then, the other
            clusters have stopped waiting for the suspended one.
        report: receives status messages.
        script: tracks the user's training script, to detect failures that a restart cannot fix.
    """

    def __init__(
        self,
        launchers: list[Launcher],
        start_cluster: Callable[[str], Launcher],
        min_clusters: int,
        *,
        optional: Collection[str] = (),
        needs_all: bool = False,
        is_waiting: Callable[[str], bool] = lambda _: False,
        frozen_s: float,
        report: Callable[[str], None],
        script: ScriptAttempt | None = None,
    ) -> None:
        self._launchers = launchers
        self._start_cluster = start_cluster
        self._min_clusters = min_clusters
        self._report = report
        self._optional = optional
        self._frozen_s = frozen_s
        self._needs_all = needs_all
        self._is_waiting = is_waiting
        self._script = script
        self._failed: list[Launcher] = []
        """Failed launchers that have not been restarted yet, in order of failure."""
        self._trained: set[str] = set()
        self._frozen_since: dict[int, float] = {}
        self._polled_at_s = 0.0
        self._starts: dict[str, int] = {}
        self._due_s: dict[str, float] = {}
        self._trains_since_s: dict[int, float] = {}
        """When each launcher, keyed by PID, was first seen training."""

    def poll(self) -> Launcher | None:
        """Restart each failed cluster whose backoff delay has elapsed.

        Returns None if the run can continue. Otherwise, returns the launcher of the cluster that caused the run to
        fail.
        """
        running = [launcher for launcher in self._launchers if launcher.process.poll() is None]
        if time.monotonic() - self._polled_at_s > _POLL_S:
            self._kill_frozen(running)
            for launcher in running:
                if launcher.process.pid not in self._trains_since_s and launcher.started_training:
                    self._trains_since_s[launcher.process.pid] = time.monotonic()
                    self._trained.add(launcher.cluster)  # its log may be deleted with its run directory
        if any(launcher.process.poll() == 0 for launcher in self._launchers):
            for launcher in running:
                if not launcher.started_training or launcher.is_retrying:
                    launcher.kill()  # the run finished without it, so it would wait in vain
            return None
        failed = [launcher for launcher in self._launchers if launcher.process.poll()]
        if (
            self._script is not None
        ):  # the caller reports these once the other clusters' scripts have finished
            failed = [launcher for launcher in failed if not self._script.failed_after_training(launcher)]
        self._failed = [
            *(launcher for launcher in self._failed if launcher in failed),
            *(launcher for launcher in failed if launcher not in self._failed),
        ]
        for launcher in self._failed:
            is_broken = self._script is not None and self._script.failed_in_first_step(launcher)
            # A restarted cluster has already shown that the recipe fits.
            if launcher.cluster not in self._starts:
                kinds = {record.kind for record in launcher.exit_records()}
                is_broken |= ExitKind.OUT_OF_MEMORY_IN_FIRST_STEP in kinds
            can_start = (self._has_trained(launcher) and not is_broken) or launcher.cluster in self._optional
            if not can_start or len(running) < self._min_clusters:
                return self._failed[0]  # the root cause; later failures may follow from it
        for launcher in self._failed:
            self._restart(self._launchers.index(launcher), launcher)
        given_up = [launcher for launcher in self._failed if self._starts[launcher.cluster] == _MAX_STARTS]
        return next(
            (launcher for launcher in given_up if not running or self._is_required(launcher.cluster)), None
        )

    def _is_required(self, name: str) -> bool:
        running = (launcher for launcher in self._launchers if launcher.process.poll() is None)
        is_awaited = any(self._is_waiting(launcher.cluster) for launcher in running)
        return is_awaited or (self._needs_all and name not in self._optional)

    def _has_trained(self, launcher: Launcher) -> bool:
        """Return whether the cluster has started training at least once during this launch.

        If so, its setup works, and restarting it after a failure is worthwhile. A cluster whose log was deleted with
        its run directory may have trained since the last poll, so it counts too.
        """
        if launcher.cluster not in self._trained and (launcher.started_training or not launcher.log.exists()):
            self._trained.add(launcher.cluster)
        return launcher.cluster in self._trained

    def _kill_frozen(self, running: Sequence[Launcher]) -> None:
        now_s = time.monotonic()
        self._polled_at_s = now_s
        before = self._frozen_since
        self._frozen_since = {}
        for launcher in running:
            if not launcher.is_frozen():
                continue
            since_s = before.get(launcher.process.pid, now_s)
            self._frozen_since[launcher.process.pid] = since_s
            if now_s - since_s > self._frozen_s and len(running) > self._min_clusters:
                self._report(
                    f"killing cluster {launcher.cluster}: one of its processes is suspended (SIGSTOP)"
                )
                launcher.kill()

    def _restart(self, index: int, launcher: Launcher) -> None:
        name = launcher.cluster
        outcome = "the run cannot continue" if self._is_required(name) else "the others continue"
        if name not in self._due_s:
            now_s = time.monotonic()
            if now_s - self._trains_since_s.get(launcher.process.pid, now_s) > _STEADY_S:
                self._starts[name] = 0
            starts = self._starts.get(name, 0) + 1
            self._starts[name] = starts
            cause = f"{launcher.cause().message}; its log is {launcher.log}"
            if launcher.process.poll() == BAD_INPUT and not launcher.is_disk_full():
                self._starts[name] = _MAX_STARTS
                self._due_s[name] = math.inf
                self._report(f"cluster {name} cannot rejoin, and {outcome} without it: {cause}")
                return
            wait_s = _FIRST_WAIT_S * 2 ** (starts - 1)
            self._due_s[name] = time.monotonic() + wait_s
            if starts == _MAX_STARTS:
                self._report(f"cluster {name} has failed {starts} times, and {outcome} without it: {cause}")
            elif starts < _MAX_STARTS:
                self._report(f"cluster {name} restarts in {wait_s:g} s: {cause}")
        if self._starts[name] < _MAX_STARTS and time.monotonic() >= self._due_s[name]:
            try:
                self._launchers[index] = self._start_cluster(name)
            except OSError as error:  # its log cannot be written, perhaps because the disk is full
                self._starts[name] += 1
                self._due_s[name] = time.monotonic() + _FIRST_WAIT_S * 2 ** (self._starts[name] - 1)
                if self._starts[name] == _MAX_STARTS:
                    self._report(
                        f"giving up on cluster {name}, which cannot be restarted ({error}); {outcome} without it. "
                        f"Fix the cause and launch the run again"
                    )
                else:
                    action = "wait for" if self._is_required(name) else "continue without"
                    self._report(f"cluster {name} cannot be started now ({error}); the others {action} it")
            else:
                del self._due_s[name]
