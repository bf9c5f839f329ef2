"""Plans count checkpoint uploads and expert backups, and choose the interval with them."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import pytest

from moe_fragment.checkpoint.schedule import CheckpointSchedule
from moe_fragment.planning import Job, predict
from moe_fragment.planning.bucket_location import with_uploads
from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.checkpoint_traffic import transfers_per_step
from moe_fragment.planning.cost_model.checkpoints import automatic_interval_s
from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.search.result import PlanRow, make_row
from moe_fragment.planning.sites import fleet_of
from moe_fragment.settings.sections import TrainConfig
from moe_fragment.topology import Topology

JOB = Job(model="DeepSeek-V2-Lite", sequence_length=4096, batch=64)
AWS = "aws:us-west-2"
GCP = "gcp:us-central1"


@pytest.fixture(autouse=True)
def default_endpoint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("AWS_ENDPOINT_URL", raising=False)


def clouds(*regions: str, bucket: str | None, usd_per_gb: float | None = None, **cluster: Any) -> Fleet:
    site = {"processes": 8, "accelerator": "h100", "usd_per_hour": 2, **cluster}
    clusters = [
        {"name": name, "region": region, **site} for name, region in zip("abc", regions, strict=False)
    ]
    link = {"between": "all", "bandwidth": "10 Gbit/s", "rtt": "1 ms", "usd_per_gb": usd_per_gb}
    topology = Topology.from_dict({"clusters": clusters, "links": [link] if len(regions) > 1 else []})
    return with_uploads(fleet_of(topology, dtype="bf16")[0], topology, bucket)


def plan(fleet: Fleet, *, pinned: int = 0, **changes: Any) -> PlanRow:
    job = JOB.model_copy(update=changes)
    layout = {"batches": (32, 32), "pinned": (pinned, pinned), "replicated": 64 - 2 * pinned}
    candidate = Candidate(strategy="allreduce", exchange="tokens" if pinned else "local", **layout)
    return make_row(job, fleet, candidate, predict(job, fleet, candidate))


@pytest.mark.parametrize(
    ("regions", "bucket", "link_usd", "prices"),
    [
        ((AWS, GCP), "s3://mine", 0.12, [0, 0.12]),
        ((AWS, GCP), "gs://mine", None, [0.09, 0]),
        ((AWS, GCP), "s3://mine", 0, [0, 0]),
        ((AWS, GCP), "abfs://mine", None, [0.09, 0.09]),
        ((AWS, GCP), "/mnt/shared", 0.12, [0, 0]),
        ((AWS, GCP), "file:///mnt/shared", 0.12, [0, 0]),
        ((AWS, GCP), None, 0.12, [0, 0]),
        ((AWS, "aws:us-east-1", AWS), "s3://mine", None, [0, 0.02, 0]),
        ((GCP, "gcp:us-west1"), "s3://mine", None, [0.09, 0.09]),
        ((GCP,), "s3://mine", None, [0.09]),
        (("onprem:europe", AWS), "s3://mine", None, [0, 0]),
    ],
)
def test_who_pays_for_uploads(
    regions: tuple[str, ...], bucket: str | None, link_usd: float | None, prices: list[float]
) -> None:
    fleet = clouds(*regions, bucket=bucket, usd_per_gb=link_usd)
    assert [site.to_bucket.usd_per_gb if site.to_bucket else 0 for site in fleet.sites] == prices


def test_aws_pays_for_an_s3_bucket_of_another_service(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ENDPOINT_URL", "https://store.invalid")
    path = clouds(AWS, bucket="s3://mine").sites[0].to_bucket
    assert path is not None
    assert path.usd_per_gb == 0.09


def test_given_interval_is_kept_and_priced() -> None:
    row = plan(clouds(AWS, GCP, bucket="s3://mine", usd_per_gb=0.09), checkpoint_every=100)
    free = plan(clouds(AWS, GCP, bucket=None, usd_per_gb=0.09), checkpoint_every=100)
    saves_per_hour = 3600 * row.tokens_per_s / row.tokens_per_step / 100
    expected = saves_per_hour * 12 * count(JOB.model).total / 1e9 * 0.09
    assert row.checkpoint_interval_s is None
    assert row.checkpoint_usd_per_hour == pytest.approx(expected)
    assert row.usd_per_hour == pytest.approx((free.usd_per_hour or 0) + expected)


def test_chosen_interval_costs_least() -> None:
    row = plan(clouds(AWS, GCP, bucket="s3://mine", usd_per_gb=0.09, interruptions_per_hour=0.05))
    (upload,) = row.checkpoint_transfers

    def wasted_usd_per_hour(interval_s: float) -> float:
        saving = 3600 / interval_s * (upload.usd + 32 * upload.link_s / 3600)
        return saving + 0.1 * 32 * interval_s / 2 / 3600

    assert row.checkpoint_interval_s == pytest.approx(
        min(range(60, 86400, 60), key=wasted_usd_per_hour), abs=60
    )


def test_free_checkpoints_keep_the_default_interval() -> None:
    for row in (plan(clouds(AWS, AWS, bucket="s3://mine")), plan(clouds(AWS, GCP, bucket=None), pinned=32)):
        assert (row.checkpoint_interval_s, row.checkpoint_usd_per_hour) == (600, 0)


def test_uploads_over_a_free_link_leave_it_to_training() -> None:
    row = plan(clouds(AWS, GCP, bucket="s3://mine", usd_per_gb=0))
    (upload,) = row.checkpoint_transfers
    assert row.checkpoint_interval_s == pytest.approx(math.sqrt(2 * upload.link_s * 86400), abs=30)
    assert row.checkpoint_usd_per_hour == 0


def test_backups_cost_egress_up_to_their_bandwidth_limit() -> None:
    fleet = clouds(AWS, GCP, bucket=None, usd_per_gb=0.09)
    row = plan(fleet, pinned=32)
    assert [backup.size_bytes for backup in row.checkpoint_transfers] == [
        8 * count(JOB.model).experts / 2
    ] * 2
    assert (row.checkpoint_interval_s or 0) > 3600
    eager = row.with_job(checkpoint_interval_s=1)
    assert eager.checkpoint_usd_per_hour == pytest.approx(eager.goodput * 2 * 0.125 * 3600 * 0.09)
    assert row.with_job(backup_bandwidth_fraction=0).checkpoint_usd_per_hour == 0
    assert plan(fleet).checkpoint_usd_per_hour == 0


@pytest.mark.parametrize(
    ("changes", "duration_s", "uploads"),
    [
        ({}, 0, 4),  # 30, 60, 90 and the last step
        ({"best_checkpoint_every": 20}, 0, 7),  # also 20, 40 and 80
        ({"saves_periodically": False}, 0, 1),
        ({}, 99, 2),
    ],
)
def test_uploads_of_100_steps(changes: dict[str, Any], duration_s: float, uploads: int) -> None:
    (upload,) = plan(clouds(AWS, GCP, bucket="s3://mine")).checkpoint_transfers
    job = JOB.model_copy(update={"tokens": 100 * JOB.tokens_per_step, **changes})
    assert 100 * transfers_per_step(job, replace(upload, duration_s=duration_s), 30, 1.0) == pytest.approx(
        uploads
    )


@pytest.mark.parametrize("run_s", [500, 3000, 20_000])
def test_automatic_interval_is_the_mean_of_the_real_schedule(run_s: int) -> None:
    class Alone:
        is_late_joiner = False
        cluster_min = staticmethod(int)

    fabric: Any = Alone()
    clock_s = [0]
    schedule = CheckpointSchedule(TrainConfig(steps=run_s, batch=1), fabric, lambda: clock_s[0], alone=True)
    saves = 0
    for step in range(1, run_s + 1):
        clock_s[0] = step
        schedule.before_step()
        if schedule.is_due(step):
            saves += 1
            schedule.record_save(0.0)
    job = JOB.model_copy(update={"tokens": run_s * JOB.tokens_per_step})
    assert run_s / automatic_interval_s(job, 1.0) == pytest.approx(saves, abs=1)
