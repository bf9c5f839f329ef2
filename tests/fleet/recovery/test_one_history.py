"""The recipe that `init` writes for spot machines ends with one model, whichever clusters can use the bucket."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from moe_fragment.checkpoint.format import Checkpoint
from moe_fragment.run_directory import checkpoint_path, saved_steps
from tests.fleet.spot import Machine, SpotFleet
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
