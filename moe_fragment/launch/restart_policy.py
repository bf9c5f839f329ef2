"""Which lost clusters a launch starts again, and when."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Sequence

from moe_fragment.launch.processes import Launcher

_FIRST_WAIT_S = 1.0
_MOST_STARTS = 6
"""Of one cluster; each waits twice as long as the one before."""
_STEADY_S = 30.0
"""A cluster that has trained for so long since its last start counts as new."""
_LOOK_S = 2.0
BAD_INPUT = 2
"""Exit code of a cluster that would end the same way again."""


class Recovery:
    """Starts clusters again while enough others go on without them.

    Args:
        launchers: of all clusters; those that are started again take their predecessors' places.
        begin: starts a cluster by name.
        least: how many clusters go on when others are lost; 0 if they are not among these.
        spares: clusters that the run does without if they cannot be started.
        needs_all: whether training pauses while any other cluster is away, as in a chain. Giving up on one then ends
            the run.
        frozen_s: a cluster with a process that has been stopped (SIGSTOP) for so long is ended: the others have given
            it up.
        say: told what happens.
    """

    def __init__(
        self,
        launchers: list[Launcher],
        begin: Callable[[str], Launcher],
        least: int,
        *,
        spares: Collection[str] = (),
        needs_all: bool = False,
        frozen_s: float,
        say: Callable[[str], None],
    ) -> None:
        self._launchers, self._begin, self._least, self._say = launchers, begin, least, say
        self._spares, self._frozen_s = spares, frozen_s
        self._needs_all = needs_all
        self._ended: list[Launcher] = []
        """Those that have ended badly and are not started again yet, in this order."""
        self._trained: set[str] = set()
        self._frozen_since: dict[int, float] = {}
        self._looked_at_s = 0.0
        self._starts: dict[str, int] = {}
        self._due_s: dict[str, float] = {}
        self._trains_since_s: dict[int, float] = {}
        """By process id of the launcher."""

    @property
    def has_begun(self) -> bool:
        """Whether all clusters that are needed train, or have."""
        return all(self._has_trained(each) for each in self._launchers if each.cluster not in self._spares)

    def look(self) -> Launcher | None:
        """Start whoever is due; returns a cluster whose end is the end of the run, if there is one."""
        running = [launcher for launcher in self._launchers if launcher.process.poll() is None]
        if time.monotonic() - self._looked_at_s > _LOOK_S:
            self._end_frozen(running)
            for launcher in running:
                if launcher.process.pid not in self._trains_since_s and launcher.trains:
                    self._trains_since_s[launcher.process.pid] = time.monotonic()
        if any(launcher.process.poll() == 0 for launcher in self._launchers):
            for launcher in running:
                if not launcher.trains:  # it has missed the end, and would wait for the others
                    launcher.kill()
            return None
        ended = [launcher for launcher in self._launchers if launcher.process.poll()]
        self._ended = [
            *(launcher for launcher in self._ended if launcher in ended),
            *(launcher for launcher in ended if launcher not in self._ended),
        ]
        for launcher in self._ended:
            begins = self._has_trained(launcher) or launcher.cluster in self._spares
            if not begins or len(running) < self._least:
                return self._ended[0]  # the cause; others may have ended because of it
        for launcher in self._ended:
            self._start_again(self._launchers.index(launcher), launcher)
        given_up = [each for each in self._ended if self._starts[each.cluster] == _MOST_STARTS]
        return next((each for each in given_up if not running or self._is_required(each.cluster)), None)

    def _is_required(self, name: str) -> bool:
        return self._needs_all and name not in self._spares

    def _has_trained(self, launcher: Launcher) -> bool:
        """Whether the cluster has taken a step in this launch: then it can again."""
        if launcher.cluster not in self._trained and launcher.trains:
            self._trained.add(launcher.cluster)
        return launcher.cluster in self._trained

    def _end_frozen(self, running: Sequence[Launcher]) -> None:
        now_s = self._looked_at_s = time.monotonic()
        before, self._frozen_since = self._frozen_since, {}
        for launcher in running:
            if not launcher.is_frozen():
                continue
            since_s = self._frozen_since[launcher.process.pid] = before.get(launcher.process.pid, now_s)
            if now_s - since_s > self._frozen_s and len(running) > self._least:
                self._say(
                    f"a process of cluster {launcher.cluster} stands still (SIGSTOP); the cluster is ended"
                )
                launcher.kill()

    def _start_again(self, at: int, launcher: Launcher) -> None:
        name = launcher.cluster
        outcome = "the run cannot continue" if self._is_required(name) else "the others go on"
        if name not in self._due_s:
            now_s = time.monotonic()
            if now_s - self._trains_since_s.get(launcher.process.pid, now_s) > _STEADY_S:
                self._starts[name] = 0
            starts = self._starts[name] = self._starts.get(name, 0) + 1
            if launcher.process.poll() == BAD_INPUT and not launcher.is_full():
                self._starts[name], self._due_s[name] = _MOST_STARTS, math.inf
                self._say(
                    f"cluster {name} cannot come back, and {outcome} without it: {launcher.cause()}; "
                    f"its log is {launcher.log}"
                )
                return
            wait_s = _FIRST_WAIT_S * 2 ** (starts - 1)
            self._due_s[name] = time.monotonic() + wait_s
            if starts == _MOST_STARTS:
                self._say(
                    f"cluster {name} has ended {starts} times, and {outcome} without it: {launcher.cause()}; "
                    f"its log is {launcher.log}"
                )
            elif starts < _MOST_STARTS:
                self._say(
                    f"cluster {name} is started again in {wait_s:g} s: {launcher.cause()}; its log is {launcher.log}"
                )
        if self._starts[name] < _MOST_STARTS and time.monotonic() >= self._due_s[name]:
            try:
                self._launchers[at] = self._begin(name)
            except OSError as error:  # its log cannot be written, perhaps because the disk is full
                self._starts[name] += 1
                self._due_s[name] = time.monotonic() + _FIRST_WAIT_S * 2 ** (self._starts[name] - 1)
                if self._starts[name] == _MOST_STARTS:
                    self._say(
                        f"giving up on cluster {name}, which cannot be restarted ({error}); {outcome} without it. "
                        f"Fix the cause and launch the run again"
                    )
                else:
                    meanwhile = "wait for" if self._is_required(name) else "go on without"
                    self._say(f"cluster {name} cannot be started now ({error}); the others {meanwhile} it")
            else:
                del self._due_s[name]
