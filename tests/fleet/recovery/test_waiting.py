"""With the recipe that `init` writes for spot machines, no cluster waits at the cost of its work or of the run."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from moe_fragment.coordination import SECRET
from moe_fragment.launch.preemption import LEFT
from moe_fragment.launch.restart_policy import BAD_INPUT
from moe_fragment.launch.startup_phases import PHASES
from moe_fragment.remote_storage.bucket import Bucket
from moe_fragment.run_directory import saved_steps
from moe_fragment.status import fleet_status
from tests.fleet.commands import RUN_S, until
from tests.fleet.spot import FLEET_SECRET, OBSERVER, Machine, SpotFleet, write_examples
from tests.patience import scale_limit, scale_timeout
from tests.s3 import BUCKET, S3, s3

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

HEARTBEAT = f"fabric.heartbeat_timeout={scale_limit(10):g} s"
START_SOON = "fabric.start_timeout=1 s"


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[S3]:
    monkeypatch.setenv(SECRET, FLEET_SECRET)
    with s3(monkeypatch.setenv) as running:
        yield running


@pytest.fixture
def fleet(tmp_path: Path, server: S3) -> Iterator[SpotFleet]:
    with SpotFleet(tmp_path, f"s3://{BUCKET}", overrides=[HEARTBEAT], preload=[OBSERVER]) as created:
        yield created


def wait_at_second_sync(fleet: SpotFleet) -> tuple[Machine, Machine]:
    """Start two machines. The first trains step 20 and waits for the second, which has stalled after step 12."""
    for cluster in fleet.clusters:
        fleet.edit_cluster(cluster, grace_period=f"{scale_limit(10):g} s")
    waiting, stalled = map(fleet.join, fleet.clusters)
    stalled.control(stall_after=12)
    stalled.wait_for_step(12)
    waiting.wait_for_step(19)  # step 20 is logged after its sync
    return waiting, stalled


def test_cluster_that_waits_at_a_sync_saves_when_preempted(fleet: SpotFleet) -> None:
    waiting, stalled = wait_at_second_sync(fleet)
    waiting.preempt()
    assert waiting.wait() == LEFT, waiting.output
    assert "its newest checkpoint is of step 20" in waiting.output
    assert fleet_status(fleet.address)["checkpoint"]["step"] == 20
    stalled.control(stall_after=None)
    assert stalled.wait() == 0, stalled.output


def test_cluster_that_waits_for_the_bucket_saves_when_preempted(fleet: SpotFleet, server: S3) -> None:
    waiting, _ = wait_at_second_sync(fleet)
    server.refuses_until_s = time.monotonic() + scale_timeout(RUN_S)
    waiting.preempt()
    assert waiting.wait() == LEFT, waiting.output
    assert saved_steps(waiting.directory)[-1:] == [20], waiting.output


def test_cluster_that_waits_at_the_start_leaves_when_preempted(fleet: SpotFleet) -> None:
    alone = fleet.join("aws")
    until(lambda: alone.phase == PHASES.index("waiting for the other clusters"), RUN_S, lambda: alone.output)
    alone.preempt()
    assert alone.wait() == LEFT, alone.output
    assert "was killed" not in alone.output


def test_clusters_wait_for_one_that_tokenizes_beyond_the_join_timeout(tmp_path: Path) -> None:
    join_s = scale_limit(20)
    timeouts = {"heartbeat": 0.4, "exchange": 0.6, "quorum": 0.8, "start": 1, "join": 1}
    overrides = [f"fabric.{name}_timeout={share * join_s:g} s" for name, share in timeouts.items()]
    bucket = str(tmp_path / "bucket")
    with SpotFleet(tmp_path, bucket, examples=42, overrides=overrides, preload=[OBSERVER]) as fleet:
        fast = fleet.join("aws", "fabric.min_clusters_to_start=2")
        slow = fleet.join("gcp", "fabric.min_clusters_to_start=2", TOKENIZE_S=str(1.5 * join_s))
        for machine in (fast, slow):
            assert machine.wait(RUN_S + 2 * join_s) == 0, machine.output
            assert machine.rows("metrics")[0]["step"] == 1
            assert machine.output.count("phase: loading the data") == 1, machine.output


def test_first_machine_starts_alone_and_late_ones_join_it(tmp_path: Path, server: S3) -> None:
    """The two late machines arrive together, and would be enough to start a fleet of their own."""
    with SpotFleet(
        tmp_path, f"s3://{BUCKET}", clusters=3, overrides=[START_SOON], preload=[OBSERVER]
    ) as fleet:
        first = fleet.join("gcp")
        first.control(stall_after=15)
        first.wait_for_step(15)
        late = [fleet.join("aws"), fleet.join("azure")]
        building = PHASES.index("building the model")
        until(lambda: all(machine.phase >= building for machine in late), RUN_S, lambda: late[0].output)
        first.control(stall_after=None, idle_s=scale_timeout(0.3))
        for machine in late:
            machine.wait_for_step(1)
            assert machine.rows("metrics")[0]["step"] > 15
        first.control(idle_s=0.0)
        for machine in fleet.machines:
            assert machine.wait() == 0, machine.output
        assert fleet.miscounted_examples(fleet.exported_weights(), 399) == {}


def test_replacement_waits_out_denied_writes(fleet: SpotFleet, server: S3) -> None:
    """Exit code 2 would end its job for good. A cluster that has never had access exits at once."""
    first = fleet.join("aws", START_SOON)
    first.control(stall_after=2)
    first.wait_for_step(2)
    until(lambda: Bucket(fleet.address).attempts("aws"), RUN_S, lambda: first.output)
    first.kill()
    server.error_for = lambda request: (
        None if request["REQUEST_METHOD"] in ("GET", "HEAD") else "AccessDenied"
    )
    newcomer = fleet.join("gcp")
    assert newcomer.wait() == BAD_INPUT, newcomer.output
    replacement = fleet.join("aws", START_SOON)
    until(lambda: "for access" in replacement.output, RUN_S, lambda: replacement.output)
    server.error_for = lambda _: None
    assert replacement.wait() == 0, replacement.output


def test_replacement_starts_again_after_a_denial_that_only_its_ranks_met(
    fleet: SpotFleet, server: S3
) -> None:
    """The store allows every request again by the time that `join` sees the ranks' exit code 2."""
    first = fleet.join("aws", START_SOON)
    first.control(stall_after=2)
    first.wait_for_step(2)
    until(lambda: Bucket(fleet.address).attempts("aws"), RUN_S, lambda: first.output)
    first.kill()
    replacement = fleet.join("aws", START_SOON)
    log = replacement.directory / "launcher.log"

    def deny_first_probe(request: dict[str, Any]) -> str | None:
        is_first_start = log.exists() and "access is denied" not in log.read_text()
        return "AccessDenied" if is_first_start and "/probe-aws-" in request["PATH_INFO"] else None

    server.error_for = deny_first_probe
    assert replacement.wait() == 0, replacement.output
    assert "cluster aws starts again, because remote storage denied access" in replacement.output
    assert fleet.miscounted_examples(fleet.exported_weights(), 399) == {}


def test_replacement_with_other_data_exits_with_2(fleet: SpotFleet) -> None:
    fleet.edit_cluster("gcp", processes=2)
    running = fleet.join("aws", START_SOON)
    running.control(stall_after=2)
    running.wait_for_step(2)
    write_examples(fleet.data, 421)
    replacement = fleet.join("gcp")
    assert replacement.wait() == BAD_INPUT, replacement.output
    assert "data.domains.train: differs between clusters aws and gcp" in replacement.join.output
    running.control(stall_after=None)
    assert running.wait() == 0, running.output
