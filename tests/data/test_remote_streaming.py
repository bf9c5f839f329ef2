"""Streaming from S3 and HTTP servers that fail, deny access or want renewed credentials."""

import base64
import threading

import boto3
import pytest
from werkzeug import Response

from moe_fragment.coordination.object_store.s3_files import S3Files
from moe_fragment.data import retries
from moe_fragment.data.corpora import storage
from moe_fragment.data.streaming import files
from moe_fragment.launch.exit_codes import input_error_code
from moe_fragment.launch.processes import free_port
from moe_fragment.schema import ConfigError
from moe_fragment.settings.data import DomainConfig
from tests.data.hub import write_documents
from tests.emulators import serve
from tests.s3 import BUCKET, s3

FORMATS = pytest.mark.parametrize("ending", ["parquet", "jsonl.gz"])
PATTERNS = pytest.mark.parametrize("pattern", ["*.parquet", "train-000.parquet"])


def open_files(data_files, cache):
    path = "parquet" if ".parquet" in str(data_files) else "json"
    config = DomainConfig(source="hub", path=path, data_files=data_files, streaming=True)
    return files.DatasetFiles(config, path, "web", cache)


def all_texts(dataset):
    return [text for file in range(len(dataset.urls)) for text in dataset.texts(file, 0)]


def client_log(caplog):
    return "\n".join(record.message for record in caplog.records if record.name != "werkzeug")


@pytest.fixture(autouse=True)
def no_delays(monkeypatch):
    monkeypatch.setattr(retries, "_FIRST_DELAY_S", 0.0)
    monkeypatch.setattr("fsspec.implementations.http._RETRY_MAX_WAIT", 0.0, raising=False)


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")  # Otherwise boto3 hides the failure by retrying.
    with s3(monkeypatch.setenv) as running:
        yield running
    S3Files.clear_instance_cache()  # Its clients are bound to this server.


def upload(folder, ending="parquet"):
    texts = write_documents(folder, 1, 60, ending)
    name = f"train-000.{ending}"
    boto3.client("s3").put_object(Bucket=BUCKET, Key=name, Body=(folder / name).read_bytes())
    return texts


def serve_folder(folder, status_for=lambda _: None):
    def handle(request):
        if status := status_for(request):
            return Response(status=status)
        content = (folder / request.path.lstrip("/")).read_bytes()
        response = Response(content, content_type="application/octet-stream")
        return response.make_conditional(request, accept_ranges=True, complete_length=len(content))

    return serve(handle)


@pytest.mark.slow
@PATTERNS
def test_listing_is_retried_whichever_request_fails(server, tmp_path, pattern):
    texts = upload(tmp_path)
    url = f"s3://{BUCKET}/{pattern}"
    server.requests.clear()
    expected = open_files(url, tmp_path)
    for served in range(server.requests.total()):
        errors = iter([None] * served + ["SlowDown"])
        server.error_for = lambda _, errors=errors: next(errors, None)
        dataset = open_files(url, tmp_path)
        assert server.refused == served + 1
        assert dataset.fingerprint == expected.fingerprint
        assert all_texts(dataset) == texts


@pytest.mark.slow
@PATTERNS
@pytest.mark.parametrize(("error", "code"), [("SlowDown", 1), ("AccessDenied", 2), ("ExpiredToken", 2)])
def test_only_a_lasting_outage_restarts_the_cluster(server, tmp_path, monkeypatch, pattern, error, code):
    if code == 1:
        monkeypatch.setattr(retries, "_RETRY_S", 0.0)
    server.error_for = lambda _: error
    with pytest.raises(ConfigError, match=f"{error}|503") as raised:
        open_files(f"s3://{BUCKET}/{pattern}", tmp_path)
    assert input_error_code(raised.value) == code


@pytest.mark.slow
@FORMATS
@pytest.mark.parametrize("error", ["ExpiredToken", "InvalidAccessKeyId"])
def test_renewed_keys_are_reloaded(server, tmp_path, monkeypatch, caplog, ending, error):
    texts = upload(tmp_path, ending)
    profile = "[default]\naws_access_key_id={}\naws_secret_access_key=nothing\n"
    credentials = tmp_path / "credentials"
    credentials.write_text(profile.format("old"))
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(credentials))
    dataset = open_files(f"s3://{BUCKET}/*.{ending}", tmp_path)
    assert all_texts(dataset) == texts
    credentials.write_text(profile.format("new"))
    server.error_for = lambda request: None if "Credential=new/" in request["HTTP_AUTHORIZATION"] else error
    assert all_texts(dataset) == texts
    assert error in caplog.text


@FORMATS
@pytest.mark.parametrize("query", ["", "?signature=secret"])
def test_http_urls_are_read_after_an_outage(tmp_path, caplog, ending, query):
    """Only the second file fails, and must not be skipped. The outage outlasts fsspec's own retries."""
    texts = write_documents(tmp_path, 2, 60, ending)

    def warnings():
        return [record.message for record in caplog.records if record.name == retries.__name__]

    def status_for(request):
        return 503 if "001" in request.path and not warnings() else None

    with serve_folder(tmp_path, status_for) as url:
        dataset = open_files([f"{url}/train-00{file}.{ending}{query}" for file in range(2)], tmp_path)
        assert all_texts(dataset) == texts
    assert dataset.fingerprint == open_files(f"{tmp_path}/*.{ending}", tmp_path).fingerprint
    (warning,) = warnings()
    assert "503" in warning
    assert "secret" not in client_log(caplog)


@FORMATS
def test_retried_http_read_logs_no_credentials(tmp_path, caplog, ending):
    texts = write_documents(tmp_path, 1, 60, ending)
    statuses = []
    with serve_folder(tmp_path, lambda _: statuses.pop() if statuses else None) as url:
        url = url.replace("://", "://user:secret@")
        dataset = open_files(f"{url}/train-000.{ending}?signature=secret", tmp_path)
        statuses += [503] * 3
        assert all_texts(dataset) == texts
    assert "retrying" in client_log(caplog)
    assert "secret" not in client_log(caplog)
    assert base64.b64encode(b"user:secret").decode() not in client_log(caplog)


def test_abandoned_corpus_read_sends_one_request(tmp_path):
    """Retries inside fsspec would delay a prefetch, and the shutdown of a reader."""
    (tmp_path / "a.txt").write_text("text")
    abandoned = threading.Event()
    failed = []

    def status_for(request):
        if not abandoned.is_set():
            return None
        failed.append(request.path)
        return 503

    with serve_folder(tmp_path, status_for) as url, storage.retrying_until(abandoned):
        (file,) = storage.list_files(f"{url}/a.txt")
        assert storage.read_range(file, 1, 3) == b"ex"
        abandoned.set()
        with pytest.raises(storage.StorageError, match="503"):
            storage.read_range(file, 1, 3)
    assert failed == ["/a.txt"]


@pytest.mark.parametrize("status", [403, 404])
def test_refused_http_url_is_invalid_input(tmp_path, status):
    with (
        serve_folder(tmp_path, lambda _: status) as url,
        pytest.raises(ConfigError, match=f"{status}, ") as raised,
    ):
        open_files(f"{url}/a.parquet", tmp_path)
    assert input_error_code(raised.value) == 2


@FORMATS
def test_http_denial_ends_a_read(tmp_path, ending):
    write_documents(tmp_path, 1, 60, ending)
    status = None
    with serve_folder(tmp_path, lambda _: status) as url:
        dataset = open_files(f"{url}/train-000.{ending}", tmp_path)
        status = 403
        with pytest.raises(ConfigError, match=r"403, .*this host's access"):
            all_texts(dataset)


def test_unreachable_http_server_restarts_the_cluster(tmp_path, monkeypatch):
    monkeypatch.setattr(retries, "_RETRY_S", 0.0)
    with pytest.raises(ConfigError, match="Cannot connect") as raised:
        open_files(f"http://127.0.0.1:{free_port()}/a.parquet", tmp_path)
    assert input_error_code(raised.value) == 1


def test_local_and_remote_files_keep_their_order(tmp_path):
    texts = write_documents(tmp_path, 3, 5)
    with serve_folder(tmp_path) as url:
        dataset = open_files([f"{url}/train-002.parquet", f"{tmp_path}/*-00[01].parquet"], tmp_path)
        assert all_texts(dataset) == texts[10:] + texts[:10]
