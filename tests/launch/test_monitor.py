"""What a launch shows while a cluster is lost and comes back: the fleet's steps, and who is missing."""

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


class Shown(ProgressLine):
    """Keeps what it is told."""

    def __init__(self) -> None:
        super().__init__(10, "demo")
        self.told: list[Any] = []

    def wait(self, what: str) -> None:
        self.told.append(what)

    def show(self, step: int, **figures: Any) -> None:
        self.told.append((step, figures["missing"]))


def launcher(home: Path, cluster: str, phase: int) -> Launcher:
    """One that runs; `process.code` ends it."""
    log = home / f"{cluster}-{phase}.log"
    log.write_text(f"phase: {PHASES[phase]}\n")
    process: Any = SimpleNamespace(code=None)
    process.poll = lambda: process.code
    return Launcher(cluster, 1, process, log, 0)


@pytest.mark.parametrize("told", [True, False])
def test_steps_are_counted_while_a_cluster_starts_again(tmp_path: Path, told: bool) -> None:
    """Also if the others train apart, and write nothing about it before they merge."""
    shown = Shown()
    launchers = [launcher(tmp_path, cluster, 1) for cluster in CLUSTERS]
    monitor = RunMonitor(tmp_path, CLUSTERS, shown)
    monitor.refresh(launchers)
    writers = [open_writer(tmp_path, cluster) for cluster in CLUSTERS]

    def train(step: int, *there: int) -> None:
        absent = tuple(CLUSTERS[index] for index in range(3) if index not in there) if told else ()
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
    train(4, 0, 2) if told else monitor.refresh(launchers)
    train(5, 0, 1, 2)
    for writer in writers:
        writer.close()
    missing = {CLUSTERS[1]: 2}
    steps = [(1, {}), (2, missing), (3, missing), *([(4, missing)] if told else []), (5, {})]
    assert shown.told == [PHASES[1], *steps]
