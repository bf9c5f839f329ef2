"""Report the progress of a launched fleet from its logs: first the startup phase, then training steps."""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path

from moe_fragment.launch.processes import Launcher
from moe_fragment.launch.progress import ProgressLine
from moe_fragment.launch.startup_phases import PHASES, WAITING_PHASE
from moe_fragment.observe.follow import Follower


class RunMonitor:
    """Reads the logs in a run directory and shows new events and steps on a progress line."""

    def __init__(
        self, run: Path, clusters: Sequence[str], progress: ProgressLine, *, sync_every: int = 1
    ) -> None:
        self._start_time = time.time()
        self._follower = Follower(run, clusters, since=self._start_time, sync_every=sync_every)
        self._progress = progress
        self._is_single_cluster = len(clusters) == 1
        self._shown_step = -1
        self._training_launchers: dict[str, Launcher] = {}
        """For each cluster, the launcher under which it is training or last trained."""

    def refresh(self, launchers: Sequence[Launcher]) -> None:
        """Show new events and progress. `launchers` is empty when following a run that another process started."""
        now = self._follower.latest_status(lost=self._lost(launchers))
        for line in self._follower.new_messages():
            self._progress.note(line)
        if now is None or now.time < self._start_time:
            slowest = min((launcher.phase for launcher in launchers), default=-1)
            is_alone = self._is_single_cluster and PHASES[slowest] == WAITING_PHASE
            self._progress.wait("starting the ranks" if is_alone else PHASES[slowest])
        elif now.step != self._shown_step:
            self._shown_step = now.step
            self._progress.show(
                now.step,
                loss=now.loss,
                tokens_per_s=now.tokens_per_s,
                remote_fraction=now.remote_fraction,
                wan_bytes=now.wan_bytes,
                missing=now.missing,
                exchange_every=now.exchange_every,
                experts=now.experts,
            )

    def _lost(self, launchers: Sequence[Launcher]) -> list[str]:
        """Return the clusters that have failed, or were restarted and are not training yet."""
        for launcher in launchers:
            known = self._training_launchers.setdefault(launcher.cluster, launcher)
            if known is not launcher and launcher.started_training:
                self._training_launchers[launcher.cluster] = launcher
        return [
            launcher.cluster
            for launcher in launchers
            if launcher.process.poll() or self._training_launchers[launcher.cluster] is not launcher
        ]
