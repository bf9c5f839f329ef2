"""The planner's model of messages through a bucket: their delay, and the price of their requests."""

from dataclasses import replace

import pytest

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.bucket import request_usd_per_step, through_bucket
from moe_fragment.planning.search.result import make_row
from moe_fragment.planning.simulator import predict
from tests.planning.search.fleets import fleet, job, site

PAIR = fleet(site("a", ranks=1), site("b", ranks=1), one_way_s=0.0)
LOCAL_SGD = Candidate(
    strategy="local_sgd",
    every=5,
    codec="int8",
    batches=(2, 2),
    pinned=(0, 0),
    replicated=16,
    exchange="local",
)


def test_requests_cost_about_what_a_server_counted():
    """`benchmarks.fabric.object_store` counted 0.0002 USD per outer step of 0.9 s, and 0.017 USD per idle hour."""
    bucket = through_bucket(PAIR, service_s=0.0)
    assert 5 * request_usd_per_step(bucket, LOCAL_SGD, 1.4 / 5, 2e6 / 5) == pytest.approx(0.0002, rel=0.3)
    assert 5 * request_usd_per_step(bucket, LOCAL_SGD, 3600 / 5, 0.0) == pytest.approx(0.017, rel=0.6)


def test_message_waits_for_the_latest_listing_of_all_clusters():
    """With instant requests, listings are 100 ms apart. The latest of two takes 2/3 of that, and of four 4/5."""
    delays_s = [
        through_bucket(fleet(*(site(f"c{index}") for index in range(clusters)), one_way_s=0.0), 0.0)
        .paths[0, 1]
        .one_way_s
        for clusters in (2, 4)
    ]
    assert delays_s == pytest.approx([0.02 + 0.1 * 2 / 3, 0.02 + 0.1 * 4 / 5])


def test_only_a_bucket_has_a_price_on_free_links():
    small = job(batch=4)
    direct, stored = (
        make_row(small, links, LOCAL_SGD, predict(small, links, LOCAL_SGD))
        for links in (PAIR, through_bucket(PAIR))
    )
    assert direct.traffic_usd_per_hour == 0 < stored.traffic_usd_per_hour
    assert stored.prediction.step_s > direct.prediction.step_s


def test_overlapped_sync_needs_fewer_requests():
    bucket = through_bucket(PAIR)
    overlapped = replace(LOCAL_SGD, strategy="overlapped_local_sgd")
    assert request_usd_per_step(bucket, overlapped, 1.0, 0.0) < request_usd_per_step(
        bucket, LOCAL_SGD, 1.0, 0.0
    )
