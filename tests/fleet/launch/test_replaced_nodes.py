"""A machine that wakes up after its platform has replaced it exits, and leaves the fleet alone."""

from __future__ import annotations

import contextlib
import signal

import psutil
import pytest

from moe_fragment.launch.platforms.jobs import write_jobs
from moe_fragment.launch.preemption import LEFT
from moe_fragment.launch.replacement import REPLACED
from tests.fleet.launch.test_platform_training import (
    coordinator,
    exit_codes,
    wait_until_training,
    write_recipe,
)
from tests.fleet.launch.test_platform_training import stack as stack
from tests.fleet.platforms import KubernetesJob, SkyPilotJob, evict
from tests.fleet.recovery.test_cluster_loss import events
from tests.fleet.recovery.test_join import wait

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def signal_machines(nodes, number):
    for node in nodes:
        root = psutil.Process(node.process.pid)
        for process in (root, *root.children(recursive=True)):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(number)


def test_frozen_nodes_exit_after_they_were_replaced(tmp_path, stack):
    starts = [{"skypilot": {"nodes": 2, "volume": "runs"}}, {"kubernetes": {"volume": "runs"}}]
    sections = {"placement": {"reset_experts": ["ada"]}}  # The replacement has an empty volume and no backup.
    outcome = write_jobs(write_recipe(starts, sections, steps=100_000, checkpoint_every=5), image="moe:1")
    old = SkyPilotJob(tmp_path / "old", stack, outcome, "ada")
    old.cold = True  # all its processes are frozen
    new = SkyPilotJob(tmp_path / "new", stack, outcome, "ada")
    bob = KubernetesJob(tmp_path / "bob", stack, outcome, "bob")
    with coordinator(tmp_path, outcome):
        frozen = [old.start(0), old.start(1)]
        survivor = bob.start(0)
        wait_until_training(old, "ada", *frozen, survivor)
        signal_machines(frozen, signal.SIGSTOP)
        replacement = [new.start(0), new.start(1)]
        wait(lambda: events(bob.volume, "run", "joined"), survivor, *replacement)

        signal_machines(frozen, signal.SIGCONT)
        assert exit_codes(*frozen) == [REPLACED, REPLACED]
        assert "cluster ada was replaced" in frozen[0].output
        assert frozen[1].output.count("has started its ranks") == 1
        wait_until_training(new, "ada", *replacement, survivor)
        assert len(events(bob.volume, "run", "gone")) == 1

        new.metadata[0].interrupt()
        evict(survivor)
        assert exit_codes(*replacement, survivor) == [LEFT] * 3
    assert bob.action_on(REPLACED) == "Count", "failing the Job would end the replacement too"
