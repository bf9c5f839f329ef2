"""Corrupt and diverged checkpoints never displace the last healthy one, and are never presented as safe."""

import pytest

from moe_fragment.catalog.pieces import Kind
from moe_fragment.catalog.restore import Policy, RestoreError, describe_damage, plan_restore
from moe_fragment.catalog.retention import Retention, deletable
from moe_fragment.catalog.warnings import describe_divergence
from moe_fragment.checkpoint.health import LossTrend
from moe_fragment.coordination import SECRET
from moe_fragment.run_directory import CheckpointError, RunLock
from moe_fragment.status import fleet_status, render_status
from tests.catalog.builders import FIRST, both, catalog_of, piece
from tests.remote_storage.disks import (
    CLUSTERS,
    PASSWORD,
    log_step,
    open_writer,
    poll_until,
    save,
    stored_steps,
    uploader_for,
)

CORRUPT = {"corruption": "a weight is NaN"}
DIVERGED = {"divergence": "the loss has risen"}


@pytest.mark.parametrize(("problem", "expected"), [(CORRUPT, [2]), (DIVERGED, [2, 9])])
def test_disk_keeps_the_last_healthy_checkpoint(problem, expected):
    pieces = [piece("ada", step, **(problem if step > 2 else {})) for step in range(1, 10)]
    policy = Retention(cluster="ada", identity=FIRST, keep=1, confirmed=10)
    unneeded = deletable(catalog_of(*pieces, known=["ada"]), policy)
    assert [item.step for item in pieces if item not in unneeded] == expected


def test_bucket_keeps_a_step_that_is_healthy_on_all_clusters():
    pieces = [*both(1, 2, kind=Kind.BUCKET), piece("ada", 3, kind=Kind.BUCKET)]
    pieces += [piece("bob", 3, kind=Kind.BUCKET, **DIVERGED), *both(4, 5, kind=Kind.BUCKET, **DIVERGED)]
    unneeded = deletable(catalog_of(*pieces), Retention(cluster="ada", identity=FIRST, keep=1))
    assert [item.step for item in unneeded] == [1, 4]


def test_corrupt_step_is_never_restored():
    catalog = catalog_of(*both(1), piece("ada", 2, **CORRUPT), piece("bob", 2, **CORRUPT))
    state = plan_restore(catalog).state
    assert state.step == 1
    assert "cluster bob: step 2 is corrupt (a weight is NaN)" in describe_damage(catalog, state)
    with pytest.raises(CheckpointError, match="step 2 cannot be restored"):
        plan_restore(catalog, policy=Policy(step=2))
    with pytest.raises(RestoreError, match="step 2 is corrupt"):
        plan_restore(catalog_of(*both(2, **CORRUPT)))


@pytest.mark.parametrize("is_replicated", [False, True])
def test_healthy_cluster_vouches_only_for_what_it_holds(is_replicated):
    parts = {"parts": 3} if is_replicated else {}
    catalog = catalog_of(*both(1, **parts), piece("ada", 2, **parts), piece("bob", 2, **parts, **DIVERGED))
    expected = (
        "step 2 seems to have diverged: the loss has risen. Pass --step 1 for the last healthy checkpoint"
    )
    message = describe_divergence(catalog, plan_restore(catalog).state, "--step ")
    assert message == ("" if is_replicated else expected)


@pytest.mark.parametrize("problem", [CORRUPT, DIVERGED])
def test_status_of_disks_and_bucket_names_the_last_healthy_step(tmp_path, monkeypatch, problem):
    monkeypatch.setenv(SECRET, PASSWORD)
    run = tmp_path / "demo"
    address = f"file://{tmp_path}/bucket/demo"
    for name in CLUSTERS:
        writer = open_writer(run / name)
        log_step(writer, 6)
        writer.close()
        RunLock(run / name).release()
    uploaders = [uploader_for(address, run / name, keep=1) for name in CLUSTERS]
    for step in range(1, 7):
        for name in CLUSTERS:
            save(run / name, step, CLUSTERS, health=problem if step > 2 else {})
        poll_until(lambda: all(step in stored_steps(address, name) for name in CLUSTERS), *uploaders)  # noqa: B023
    for uploader in uploaders:
        uploader.close()
        assert 2 in stored_steps(address, uploader._job.cluster)
        assert len(stored_steps(address, uploader._job.cluster)) <= 3
    for location in (run, address):
        status = fleet_status(location)
        assert status["checkpoint"]["step"] == 2
        assert status["unhealthy"][-1] == {
            "step": 6,
            "cluster": "bob",
            "reason": next(iter(problem.values())),
        }
        text = render_status(status)
        assert "safe checkpoint  step 2," in text
        assert "NOT HEALTHY      step 6 on bob" in text


@pytest.mark.parametrize(
    ("losses", "rise"),
    [
        ([2.0] * 10 + [11.0] * 10, "the loss has risen from 2 to 11"),
        ([2.0] * 10 + [11.0] * 4, ""),
        ([2.0] * 10 + [11.0] * 10 + [3.0] * 10, ""),
        ([0.01] * 10 + [2.5] * 10, ""),
        ([-5.0] * 10 + [9.0] * 10, ""),
    ],
    ids=["diverged", "spike", "recovered", "near zero", "negative"],
)
def test_only_a_lasting_rise_of_the_loss_is_a_divergence(losses, rise):
    trend = LossTrend()
    for loss in losses:
        trend.record(loss)
    assert trend.describe_rise() == rise
