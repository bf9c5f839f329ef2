"""Decide which failed clusters the launcher restarts, and when."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

from moe_fragment.launch.completion import ScriptAttempt
from moe_fragment.launch.exit_record import ExitKind
from moe_fragment.launch.processes import Launcher

_FIRST_WAIT_S = 1.0
_MAX_STARTS = 6
"""After so many failures in a row, a run that cannot continue without the cluster ends, unless it is unreachable."""
_MAX_UNREACHABLE_WAIT_S = 30.0
_MAX_WAIT_S = 900.0
"""Much longer, because a cluster that rejoins and fails again holds up the others each time."""
_STEADY_S = 30.0
"""A cluster's restart count is reset once it has trained for this many seconds."""
_POLL_S = 2.0
BAD_INPUT = 2
"""Exit code for invalid input, which a restart would not fix."""


@dataclass
class _Backoff:
    """The consecutive failures of one cluster. The delay doubles with each."""

    failures: int = 0
    is_unreachable: bool = False
    delay_s: float = 0.0
    due_s: float | None = None
    """When the cluster is started again. None while it runs, and infinite if a restart cannot help."""

    @property
    def is_exhausted(self) -> bool:
        return self.due_s == math.inf or (self.failures >= _MAX_STARTS and not self.is_unreachable)

    def add_failure(self, *, is_unreachable: bool) -> None:
        if is_unreachable != self.is_unreachable:
            self.failures = 0
        self.is_unreachable = is_unreachable
        limit_s = _MAX_UNREACHABLE_WAIT_S if is_unreachable else _MAX_WAIT_S
        self.delay_s = min(2 * self.delay_s, limit_s) if self.failures else _FIRST_WAIT_S
        self.failures += 1
        self.due_s = time.monotonic() + self.delay_s


class RestartPolicy:
    """Restarts failed clusters with capped exponential backoff for as long as enough other clusters keep training.

    Args:
        launchers: the launcher of each cluster. A restarted cluster's entry is replaced in place.
        start_cluster: starts the cluster with the given name.
        min_clusters: the number of clusters that must keep running. Pass 0 if `launchers` is only part of the fleet.
        optional: clusters that may fail to start without ending the run.
        max_unreachable: how many further clusters may be unreachable at the start.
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
        max_unreachable: int = 0,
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
        self._max_unreachable = max_unreachable
        self._late: set[str] = set()
        """The clusters that were unreachable at the start."""
        self._frozen_s = frozen_s
        self._needs_all = needs_all
        self._is_waiting = is_waiting
        self._script = script
        self._failed: list[Launcher] = []
        """Failed launchers that have not been restarted yet, in order of failure."""
        self._trained: set[str] = set()
        self._frozen_since: dict[int, float] = {}
        self._polled_at_s = 0.0
        self._backoffs: dict[str, _Backoff] = {}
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
            if launcher.cluster not in self._backoffs:
                kinds = {record.kind for record in launcher.exit_records()}
                is_broken |= ExitKind.OUT_OF_MEMORY_IN_FIRST_STEP in kinds
            can_start = (self._has_trained(launcher) and not is_broken) or launcher.cluster in self._optional
            if not (can_start or self._may_be_late(launcher)) or len(running) < self._min_clusters:
                return self._failed[0]  # the root cause; later failures may follow from it
        given_up = [
            launcher for launcher in self._failed if not self._restart(launcher, is_alone=not running)
        ]
        return next(iter(given_up), None)

    def _may_be_late(self, launcher: Launcher) -> bool:
        """Return whether the fleet starts without a cluster that has not trained yet, whatever its later failures."""
        if len(self._late) < self._max_unreachable and launcher.is_unreachable:
            self._late.add(launcher.cluster)
        return launcher.cluster in self._late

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

    def _restart(self, launcher: Launcher, *, is_alone: bool) -> bool:
        """Start a failed cluster if its delay has elapsed. Return False if the run must end because of it."""
        name = launcher.cluster
        backoff = self._backoffs.setdefault(name, _Backoff())
        is_needed = is_alone or self._is_required(name)
        if backoff.due_s is None:
            self._record_failure(launcher, backoff, is_needed=is_needed)
        assert backoff.due_s is not None
        if is_needed and backoff.is_exhausted:
            return False
        if time.monotonic() < backoff.due_s:
            return True
        try:
            self._launchers[self._launchers.index(launcher)] = self._start_cluster(name)
        except OSError as error:  # its log cannot be written, perhaps because the disk is full
            backoff.add_failure(is_unreachable=False)
            if is_needed and backoff.is_exhausted:
                self._report(
                    f"giving up on cluster {name}, which cannot be restarted ({error}); {self._outcome(name)} without "
                    "it. Fix the cause and launch the run again"
                )
            else:
                action = "wait for" if self._is_required(name) else "continue without"
                self._report(f"cluster {name} cannot be started now ({error}); the others {action} it")
        else:
            backoff.due_s = None
        return True

    def _record_failure(self, launcher: Launcher, backoff: _Backoff, *, is_needed: bool) -> None:
        name = launcher.cluster
        now_s = time.monotonic()
        if now_s - self._trains_since_s.pop(launcher.process.pid, now_s) > _STEADY_S:
            backoff.failures = 0
        backoff.add_failure(is_unreachable=launcher.is_unreachable)
        cause = f"{launcher.cause().message}; its log is {launcher.log}"
        if launcher.process.poll() == BAD_INPUT and not launcher.is_disk_full():
            backoff.due_s = math.inf
            self._report(f"cluster {name} cannot rejoin, and {self._outcome(name)} without it: {cause}")
        elif is_needed and backoff.is_exhausted:
            self._report(
                f"cluster {name} has failed {backoff.failures} times, and {self._outcome(name)} without it: {cause}"
            )
        elif not backoff.is_unreachable or backoff.failures < _MAX_STARTS:
            self._report(f"cluster {name} restarts in {backoff.delay_s:g} s: {cause}")
        elif backoff.failures == _MAX_STARTS:
            self._report(
                f"cluster {name} is unreachable, and is tried every {backoff.delay_s:g} s until it answers: {cause}"
            )

    def _outcome(self, name: str) -> str:
        return "the run cannot continue" if self._is_required(name) else "the others continue"
