"""Progress reporting while a cluster is lost and rejoins."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from moe_fragment.launch.monitor import RunMonitor
from moe_fragment.launch.processes import Launcher
from moe_fragment.launch.progress import ProgressLine
from moe_fragment.launch.startup_phases import PHASES
from tests.observe.test_run_log import CLUSTERS, open_writer, write_step


class RecordingProgress(ProgressLine):
    """Records progress updates instead of displaying them."""

    def __init__(self) -> None:
        super().__init__(10, "demo")
        self.updates: list[Any] = []

    def wait(self, what: str) -> None:
        self.updates.append(what)

    def show(self, step: int, **figures: Any) -> None:
        self.updates.append((step, figures["missing"]))


def launcher(home: Path, cluster: str, phase: int) -> Launcher:
    """Return a fake running launcher. Set `process.code` to make it exit."""
    log = home / f"{cluster}-{phase}.log"
    log.write_text(f"phase: {PHASES[phase]}\n")
    process: Any = SimpleNamespace(code=None)
    process.poll = lambda: process.code
    return Launcher(cluster, 1, process, log, 0)


@pytest.mark.parametrize("absence_logged", [True, False])
def test_progress_continues_during_a_restart(tmp_path: Path, absence_logged: bool) -> None:
    """Clusters that take local steps do not log the loss of a peer until their next outer step."""
    shown = RecordingProgress()
    launchers = [launcher(tmp_path, cluster, 1) for cluster in CLUSTERS]
    monitor = RunMonitor(tmp_path, CLUSTERS, shown)
    monitor.refresh(launchers)
    writers = [open_writer(tmp_path, cluster) for cluster in CLUSTERS]

    def train(step: int, *there: int) -> None:
        absent = tuple(CLUSTERS[index] for index in range(3) if index not in there) if absence_logged else ()
        for index in there:
            write_step(writers[index], step, absent=absent)
        monitor.refresh(launchers)

    train(1, 0, 1, 2)
    launchers[1].process.code = 247  # type: ignore[attr-defined]
    train(2, 0, 2)
    launchers[1] = launcher(tmp_path, CLUSTERS[1], 0)
    train(3, 0, 2)
    writers[1].close()
    writers[1] = open_writer(tmp_path, CLUSTERS[1], resume_step=3)
    launchers[1].log.write_text(f"phase: {PHASES[-1]}\n")
    train(4, 0, 2) if absence_logged else monitor.refresh(launchers)
    train(5, 0, 1, 2)
    for writer in writers:
        writer.close()
    missing = {CLUSTERS[1]: 2}
    steps = [(1, {}), (2, missing), (3, missing), *([(4, missing)] if absence_logged else []), (5, {})]
    assert shown.updates == [PHASES[1], *steps]


def test_a_single_cluster_waits_for_no_other(tmp_path: Path) -> None:
    shown = RecordingProgress()
    RunMonitor(tmp_path, CLUSTERS[:1], shown).refresh([launcher(tmp_path, CLUSTERS[0], 1)])
    assert shown.updates == ["starting the ranks"]
