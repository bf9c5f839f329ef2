"""`doctor` tries the buckets of a recipe, and leaves no objects in them."""

from __future__ import annotations

import time

import boto3
import pytest

from moe_fragment.coordination import SECRET
from moe_fragment.doctor.checks import storage
from moe_fragment.doctor.context import CheckContext
from moe_fragment.remote_storage.bucket import Bucket
from moe_fragment.remote_storage.index import ClusterIndex
from tests.s3 import BUCKET, limit_writes_per_key, s3
from tests.train.runs import load

FIELDS = pytest.mark.parametrize("field", ["train.remote_storage", "fabric.object_store"])


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setenv(SECRET, "0123456789abcdef" * 2)
    with s3(monkeypatch.setenv) as running:
        yield running


def configure(bed, field, address=f"s3://{BUCKET}/runs"):
    section, name = field.split(".")
    bed.recipe.setdefault(section, {})[name] = address
    if section == "fabric":
        bed.recipe |= {"sync": {"strategy": "diloco"}, "experts": {"exchange": "replicas"}}
    return load(bed.recipe)


def findings(config, **options):
    context = CheckContext(config, **options)
    found = (*storage.remote_storage(context), *storage.object_store(context))
    return [f"{finding.severity}: {finding.message}" for finding in found]


@FIELDS
def test_usable_bucket_is_left_empty(bed, server, field):
    assert findings(configure(bed, field)) == []
    assert server.requests["PUT"]
    assert boto3.client("s3").list_objects_v2(Bucket=BUCKET)["KeyCount"] == 0


@FIELDS
def test_missing_bucket(bed, server, field):
    (finding,) = findings(configure(bed, field, "s3://absent/runs"))
    assert finding.startswith(f"error: {field}: ")
    assert "there is no such bucket" in finding


@FIELDS
def test_read_only_credentials(bed, server, field):
    server.error_for = lambda request: "AccessDenied" if request["REQUEST_METHOD"] == "PUT" else None
    (finding,) = findings(configure(bed, field))
    assert finding.startswith(f"error: {field}: cannot write objects")


@FIELDS
def test_outage(bed, server, field):
    server.refuses_until_s = time.monotonic() + 3600
    (finding,) = findings(configure(bed, field))
    assert finding.startswith(f"error: {field}: ")
    assert "Please try again" in finding


def test_stored_run_with_another_secret(bed, server):
    config = configure(bed, "train.remote_storage")
    bucket = Bucket(config.remote_storage_path)
    bucket.write_layout()
    bucket.write_index(ClusterIndex(run=config.name, cluster="ada", attempt=1))
    assert findings(config) == []
    bed.patch.setenv(SECRET, "another")
    (finding,) = findings(config)
    assert "was encrypted with another secret" in finding


def test_only_the_first_host_of_a_cluster_needs_remote_storage(bed, server):
    bed.on_hosts("127.0.0.1", "127.0.0.2")
    bed.patch.setattr(CheckContext, "host_index", lambda *_: 1)
    assert findings(configure(bed, "train.remote_storage", "s3://absent/runs"), clusters=["ada"]) == []
    assert not server.requests


@pytest.mark.slow
@FIELDS
def test_one_write_per_second_and_key(bed, server, field):
    server.error_for = limit_writes_per_key()
    assert findings(configure(bed, field)) == []
    assert server.refused
    assert boto3.client("s3").list_objects_v2(Bucket=BUCKET)["KeyCount"] == 0
