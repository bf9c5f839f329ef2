"""The recipe that `init` writes for spot machines ends with one model, whichever clusters can use the bucket."""

from __future__ import annotations

import contextlib
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from moe_fragment.checkpoint.format import Checkpoint
from moe_fragment.coordination.object_store import open_store
from moe_fragment.run_directory import checkpoint_path, saved_steps
from moe_fragment.settings.storage_paths import OBJECT_STORE_FOLDER
from tests.fleet.commands import RUN_S, processes_in, until
from tests.fleet.spot import RUN, Machine, SpotFleet
from tests.s3 import BUCKET, S3, s3

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
HEARTBEAT_S = 12


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[S3]:
    with s3(monkeypatch.setenv) as running:
        yield running


@pytest.fixture
def fleet(server: S3, tmp_path: Path) -> Iterator[SpotFleet]:
    overrides = [f"fabric.heartbeat_timeout={HEARTBEAT_S} s"]
    with SpotFleet(tmp_path, f"s3://{BUCKET}", examples=840, overrides=overrides) as running:
        yield running


def final_weights(machine: Machine) -> dict[str, list[float]]:
    """Return the trained weights in the newest checkpoint on a machine's disk."""
    checkpoint = Checkpoint(checkpoint_path(machine.directory, saved_steps(machine.directory)[-1]))
    sizes = checkpoint.manifest.sizes
    return {name: checkpoint.read("weight", name, 0, size).tolist() for name, size in sizes.items()}


def deny_writes(request: dict[str, Any]) -> str | None:
    return "AccessDenied" if request["REQUEST_METHOD"] != "GET" else None


def test_bucket_that_denies_writes_for_two_heartbeat_timeouts_leaves_one_model(
    server: S3, fleet: SpotFleet
) -> None:
    machines = [*map(fleet.join, fleet.clusters)]
    for machine in machines:
        machine.wait_for_step(12)
    server.error_for = deny_writes
    time.sleep(2 * HEARTBEAT_S + 1)
    server.error_for = lambda _: None
    for machine in machines:
        assert machine.wait() == 0, machine.output
    aws, gcp = map(final_weights, machines)
    assert aws
    assert aws == gcp
    assert server.refused
    assert [machine.events("gone") for machine in machines] == [[], []]


def signal_machine(machine: Machine, number: signal.Signals) -> None:
    for process in processes_in(machine.home):
        with contextlib.suppress(psutil.NoSuchProcess):
            process.send_signal(number)


def test_machine_that_wakes_up_after_the_end_does_not_change_the_model(fleet: SpotFleet) -> None:
    """The frozen machine hosts the coordinator, and still believes that it leads when it wakes up."""
    stale = fleet.join("aws")
    store = open_store(f"s3://{BUCKET}/{OBJECT_STORE_FOLDER}/{RUN}")
    until(lambda: store.names("leaders"), RUN_S, lambda: stale.output)
    survivor = fleet.join("gcp")
    stale.wait_for_step(12)
    signal_machine(stale, signal.SIGSTOP)
    assert survivor.wait() == 0, survivor.output
    assert survivor.events("gone")
    result = fleet.exported_weights()
    signal_machine(stale, signal.SIGCONT)
    assert stale.wait() == 0, stale.output
    assert "has already finished" in stale.output
    assert fleet.exported_weights() == result
