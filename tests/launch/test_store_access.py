"""`join` starts a cluster again after remote storage has denied it access, but only if that can help."""

import pytest

from moe_fragment import ConfigError
from moe_fragment.coordination import SECRET
from moe_fragment.launch import store_access
from moe_fragment.launch.store_access import StoreAccess
from moe_fragment.remote_storage.bucket import Bucket
from moe_fragment.remote_storage.record import SyncRecord
from tests.s3 import BUCKET, s3
from tests.train.runs import load, recipe_for

pytestmark = pytest.mark.slow


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setenv(SECRET, "0123456789abcdef" * 2)
    monkeypatch.setattr(store_access, "_POLL_S", 0.0)
    with s3(monkeypatch.setenv) as running:
        yield running


def denied_cluster(server, home, *, has_uploaded=True, error="AccessDenied", **fabric):
    """Return a cluster with direct links and remote storage, and the error of its ranks. The denial lasts."""
    settings = recipe_for(home, sizes=(1, 1))
    settings["train"]["remote_storage"] = f"s3://{BUCKET}/runs"
    settings["fabric"] = fabric
    recipe = load(settings)
    cluster = recipe.fleet().names[0]
    if has_uploaded:
        directory = recipe.run_directory / cluster
        directory.mkdir(parents=True)
        SyncRecord(address=recipe.remote_storage_path, attempt=1).write(directory)
    access = StoreAccess(recipe, cluster)
    access.wait(print)
    server.error_for = lambda _: error
    with pytest.raises(ConfigError) as raised:
        Bucket(recipe.remote_storage_path).check_access(cluster)
    return access, raised.value


@pytest.mark.parametrize("error", ["AccessDenied", "ExpiredToken"])
def test_cluster_waits_until_the_denial_ends(server, tmp_path, error):
    access, failure = denied_cluster(server, tmp_path, error=error)
    assert access.should_retry(failure, print)
    messages = []

    def restore_access(message):
        messages.append(message)
        server.error_for = lambda _: None

    access.wait(restore_access)
    (message,) = messages
    assert "for access: cannot list objects" in message


def test_lasting_denial_ends_the_wait(server, tmp_path):
    timeouts = {"heartbeat_timeout": "0.1 s", "exchange_timeout": "0.2 s", "quorum_timeout": "0.3 s"}
    access, failure = denied_cluster(server, tmp_path, **timeouts)
    assert access.should_retry(failure, print)
    with pytest.raises(ConfigError, match="access is denied"):
        access.wait(print)


def test_denial_that_only_the_ranks_meet_is_retried_three_times(server, tmp_path):
    access, failure = denied_cluster(server, tmp_path)
    server.error_for = lambda _: None
    assert not access.should_retry(ConfigError("data.path: no such file"), print)
    assert [access.should_retry(failure, print) for _ in range(4)] == [True, True, True, False]


def test_cluster_that_has_never_had_access_is_not_retried(server, tmp_path):
    access, failure = denied_cluster(server, tmp_path, has_uploaded=False)
    assert not access.should_retry(failure, print)
