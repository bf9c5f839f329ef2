"""Check this host's access to the buckets of `train.remote_storage` and `fabric.object_store`."""

from __future__ import annotations

from collections.abc import Iterator

from moe_fragment.coordination.object_store import StoreClient, StoreError
from moe_fragment.doctor.context import CheckContext
from moe_fragment.doctor.finding import Finding, error, warning
from moe_fragment.doctor.registry import check
from moe_fragment.remote_storage.bucket import Bucket, OutageError, RemoteStorageError
from moe_fragment.remote_storage.restore import can_start_offline

_FIX_ACCESS = "correct the address, or this host's credentials and secret"
_FIX_OUTAGE = (
    "check the address, the endpoint (AWS_ENDPOINT_URL for S3), and that this host may connect to the store"
)


def _patience_s(context: CheckContext) -> float:
    """Return how long to retry a request, so that a single failure is not reported as an outage."""
    return min(1.0, context.timeout_s / 4)


@check()
def remote_storage(context: CheckContext) -> Iterator[Finding]:
    """Check that each cluster whose first host this is can upload, and can read the run that is already stored."""
    config = context.config
    if config is None or (address := config.remote_storage_path) is None:
        return
    names = [cluster.name for cluster in context.clusters if context.host_index(cluster) == 0]
    if not names:
        return
    try:
        bucket = Bucket(address, patience_s=_patience_s(context))
        bucket.check_access(names[0])
        bucket.check_layout()
        bucket.read_indexes()
    except RemoteStorageError as failure:
        yield error(f"train.remote_storage: {failure}", _FIX_ACCESS)
    except OutageError as failure:
        can_start = all(can_start_offline(address, config.run_directory / name) for name in names)
        yield (warning if can_start else error)(f"train.remote_storage: {failure}", _FIX_OUTAGE)


@check()
def object_store(context: CheckContext) -> Iterator[Finding]:
    """Check that this host can use the object store through which the clusters communicate."""
    if (
        context.config is None
        or (address := context.config.object_store_path) is None
        or not context.clusters
    ):
        return
    try:
        client = StoreClient(address, "", outage_timeout_s=_patience_s(context), report=lambda _: None)
        client.check_access()
    except StoreError as failure:
        yield error(f"fabric.object_store: {failure}", _FIX_ACCESS)
    except ConnectionError as failure:
        yield error(f"fabric.object_store: {failure}", _FIX_OUTAGE)
