"""A local SeaweedFS bucket behind a proxy that delays each request, as the way to a distant store would."""

from __future__ import annotations

import contextlib
import os
import statistics
import time
from collections.abc import Iterator

import boto3

from tests.s3 import BUCKET
from tests.seaweedfs import seaweedfs
from tests.store_proxy import StoreProxy

_REQUESTS = 30


@contextlib.contextmanager
def delayed_bucket() -> Iterator[StoreProxy]:
    """Start the server and its proxy. Set the proxy's `delay_s` and `bytes_per_s` afterwards."""
    with (
        seaweedfs(lambda name, value: os.environ.update({name: value})) as server,
        contextlib.closing(StoreProxy(server.url)) as proxy,
    ):
        yield proxy


def measure_service_s(proxy: StoreProxy) -> float:
    """Return the mean of the median times of a small write, listing and read."""
    client = boto3.client("s3", endpoint_url=proxy.url)
    requests = (
        lambda: client.put_object(Bucket=BUCKET, Key="probe/object", Body=b"probe"),
        lambda: client.list_objects_v2(Bucket=BUCKET, Prefix="probe/"),
        lambda: client.get_object(Bucket=BUCKET, Key="probe/object")["Body"].read(),
    )
    medians_s = []
    for request in requests:
        times_s = []
        for _ in range(_REQUESTS):
            began_s = time.monotonic()
            request()
            times_s.append(time.monotonic() - began_s)
        medians_s.append(statistics.median(times_s))
    return statistics.fmean(medians_s)
