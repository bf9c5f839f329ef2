"""`abfs://` and `gs://` through adlfs and gcsfs, as an object store, as remote storage and as a dataset."""

from __future__ import annotations

import asyncio
import os
import random
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import fsspec
import pytest

from moe_fragment.coordination import SECRET, FleetError, check_store
from moe_fragment.coordination.object_store import StoreError, open_store
from moe_fragment.data import retries
from moe_fragment.launch.exit_codes import input_error_code
from moe_fragment.remote_storage.bucket import Bucket, OutageError, RemoteStorageError
from moe_fragment.remote_storage.index import ClusterIndex
from moe_fragment.schema import ConfigError
from tests.coordination import test_object_store as contract
from tests.data.hub import write_documents
from tests.data.test_remote_streaming import all_texts, open_files
from tests.emulators import ACCOUNT_KEY, azurite, gcs
from tests.patience import scale_timeout

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", params=[azurite, gcs])
def emulator(request):
    with request.param() as running:
        yield running


@pytest.fixture
def address(emulator, tmp_path, monkeypatch):
    monkeypatch.setenv(SECRET, "0123456789abcdef" * 2)
    monkeypatch.setattr(emulator, "status_for", lambda _: None)
    monkeypatch.setattr(retries, "_FIRST_DELAY_S", 0.0)
    # The drivers' own retries would take up to a minute for each refused request.
    without_delays = {**vars(asyncio), "sleep": lambda _: asyncio.sleep(0)}
    monkeypatch.setattr("gcsfs.retry.asyncio", SimpleNamespace(**without_delays))
    monkeypatch.setattr("azure.storage.blob.aio.ExponentialRetry.get_backoff_time", lambda *_: 0)
    return f"{emulator.bucket}/{tmp_path.name}"


def test_store_interface(address):
    check_store(address)
    assert open_store(address).names("") == []
    contract.test_store_operations(address)
    contract.test_exactly_one_concurrent_create_succeeds(address)


def test_objects_of_another_client_are_visible(address):
    ours = open_store(address)
    theirs = open_store(address)
    theirs.write("to/a/1", b"")
    assert ours.names("to") == ["a"]
    assert ours.names("to/a") == ["1"]
    theirs.write("to/a/2", b"")
    theirs.write("to/ab/3", b"\r")
    assert ours.names("to/ab") == ["3"]
    assert sorted(ours.names("to/a")) == ["1", "2"]
    ours.clear("to/a")
    ours.clear("to/absent")
    assert theirs.names("to") == ["ab"]
    assert theirs.read("to/ab/3") == b"\r"


def test_gateways_meet(address):
    heartbeat_s = scale_timeout(20.0)
    gateways = [contract.gateway(address, name, heartbeat_s) for name in ("ada", "bob")]
    try:
        with ThreadPoolExecutor(2) as threads:
            waits = [threads.submit(member.rendezvous, {}, scale_timeout(60)) for _, member in gateways]
        assert waits[0].result() == waits[1].result()
    finally:
        for election, member in reversed(gateways):
            member.leave()
            election.close()


# gcsfs passes bytes to aiohttp, which prefers a stream above 1 MiB.
@pytest.mark.filterwarnings("ignore:Sending a large body directly:ResourceWarning")
def test_remote_storage(address):
    writer = Bucket(f"{address}/run")
    writer.check_access("ada")
    assert not writer.check_layout()
    writer.write_layout()
    index = ClusterIndex(run="run", cluster="ada", attempt=1)
    writer.write_index(index)
    content = random.Random(0).randbytes(9 * 2**20)
    writer.write("parts/0", content)
    reader = Bucket(f"{address}/run")
    assert reader.check_layout()
    assert reader.read_indexes() == {"ada": index}
    assert reader.read("parts/0", len(content)) == content
    assert Bucket(address).runs_below() == ["run"]
    writer.clear("")
    assert reader.names("") == []


@pytest.mark.parametrize("status", [401, 403])
def test_denial_is_named(emulator, address, status):
    emulator.status_for = lambda _: status
    message = f"{emulator.bucket}: access is denied"
    with pytest.raises(ConfigError, match=message):
        check_store(address)
    with pytest.raises(RemoteStorageError, match=message):
        Bucket(address).read("a/1")


@pytest.mark.parametrize(("operation", "methods"), [("write", ("PUT", "POST")), ("delete", ("DELETE",))])
def test_missing_permission_is_named(emulator, address, operation, methods):
    emulator.status_for = lambda request: 403 if request.method in methods else None
    message = f"cannot {operation} objects: {emulator.bucket}: access is denied"
    with pytest.raises(ConfigError, match=message):
        check_store(address)
    with pytest.raises(RemoteStorageError, match=message):
        Bucket(address).check_access("ada")


def test_missing_bucket_is_named(emulator, address):
    absent = f"{emulator.scheme}://absent/run"
    with pytest.raises(ConfigError, match="there is no such bucket"):
        check_store(absent)
    with pytest.raises(RemoteStorageError, match="there is no such bucket"):
        Bucket(absent).check_access("ada")


@pytest.mark.parametrize("status", [429, 503])
def test_outage_is_neither_a_denial_nor_an_empty_store(emulator, address, status):
    bucket = Bucket(address, patience_s=0.0)
    bucket.write("a/1", b"one")
    emulator.status_for = lambda _: status
    for request, argument in [
        (bucket.names, "a"),
        (bucket.read, "a/1"),
        (bucket.clear, "a"),
        (bucket.remove, ["a/1"]),
    ]:
        with pytest.raises(OutageError):
            request(argument)
    with pytest.raises(OutageError):
        bucket.write("a/1", b"other")
    with pytest.raises(FleetError, match="has been unavailable"):
        check_store(address, 0.1)
    emulator.status_for = lambda _: None
    assert bucket.read("a/1") == b"one"


@pytest.mark.parametrize("pattern", ["*.parquet", "train-000.parquet"])
def test_streaming(emulator, address, tmp_path, monkeypatch, caplog, pattern):
    texts = write_documents(tmp_path, 1, 60)
    open_store(address).write("train-000.parquet", (tmp_path / "train-000.parquet").read_bytes())
    url = f"{address}/{pattern}"
    for status, code in [(403, 2), (503, 1)]:
        emulator.status_for = lambda _, status=status: status
        with monkeypatch.context() as patch:
            patch.setattr(retries, "_RETRY_S", 0.0)
            with pytest.raises(ConfigError) as raised:
                open_files(url, tmp_path)
        assert input_error_code(raised.value) == code
    emulator.status_for = lambda _: None if "; retrying in" in caplog.text else 503
    dataset = open_files(url, tmp_path)
    assert all_texts(dataset) == texts
    emulator.status_for = lambda _: 403
    with pytest.raises(ConfigError, match="this host's access"):
        all_texts(dataset)


@pytest.mark.parametrize("emulator", [azurite], indirect=True)
def test_wrong_azure_key(address, monkeypatch):
    variable = "AZURE_STORAGE_CONNECTION_STRING"
    monkeypatch.setenv(variable, os.environ[variable].replace(ACCOUNT_KEY, "d3Jvbmc="))
    with pytest.raises(ConfigError, match=r"access is denied .*failed to authenticate"):
        check_store(address)


@pytest.mark.parametrize("emulator", [azurite], indirect=True)
def test_azure_reports_an_outage_at_once(emulator, address):
    statuses = iter([503])
    emulator.status_for = lambda _: next(statuses, None)
    with pytest.raises(ConnectionError):
        open_store(address).write("a/1", b"")


@pytest.mark.parametrize("emulator", [gcs], indirect=True)
def test_renewed_gcs_credentials_are_reloaded(emulator, address, monkeypatch):
    from google.oauth2.credentials import Credentials

    store = open_store(address)
    store.write("a/1", b"one")
    emulator.status_for = lambda request: (
        None if request.headers.get("Authorization") == "Bearer new" else 401
    )
    monkeypatch.setitem(fsspec.config.conf, "gs", {"token": Credentials("new")})
    with pytest.raises(StoreError, match="access is denied"):
        store.read("a/1")
    assert store.read("a/1") == b"one"
