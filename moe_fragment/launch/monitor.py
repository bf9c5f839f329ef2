"""What a launch shows of the fleet that it started: first what its ranks are about, then steps, as their logs tell."""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path

from moe_fragment.launch.processes import Launcher
from moe_fragment.launch.progress import ProgressLine
from moe_fragment.launch.startup_phases import PHASES
from moe_fragment.observe.follow import Follower


class RunView:
    """Progress of a run.

    Args:
        run: the run directory.
        clusters: names of all.
        progress: where it is shown.
    """

    def __init__(self, run: Path, clusters: Sequence[str], progress: ProgressLine) -> None:
        self._begun = time.time()
        self._follower = Follower(run, clusters, since=self._begun)
        self._progress = progress
        self._shown = -1
        self._trains: dict[str, Launcher] = {}
        """Under which launcher each cluster trains, or did when it was lost."""

    def refresh(self, launchers: Sequence[Launcher]) -> None:
        """Show what is new; none of the launchers are known to whoever has not started them."""
        now = self._follower.latest_status(lost=self._lost(launchers))
        for line in self._follower.new_messages():
            self._progress.note(line)
        if now is None or now.time < self._begun:
            slowest = min((launcher.phase for launcher in launchers), default=-1)
            self._progress.wait(PHASES[slowest])
        elif now.step != self._shown:
            self._shown = now.step
            self._progress.show(
                now.step,
                loss=now.loss,
                tokens_per_s=now.tokens_per_s,
                remote_fraction=now.remote_fraction,
                wan_bytes=now.wan_bytes,
                missing=now.missing,
                exchange_every=now.exchange_every,
            )

    def _lost(self, launchers: Sequence[Launcher]) -> list[str]:
        """Clusters that have ended before the run did, or are on their way back."""
        for launcher in launchers:
            known = self._trains.setdefault(launcher.cluster, launcher)
            if known is not launcher and launcher.trains:
                self._trains[launcher.cluster] = launcher
        return [
            launcher.cluster
            for launcher in launchers
            if launcher.process.poll() or self._trains[launcher.cluster] is not launcher
        ]
