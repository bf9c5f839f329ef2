"""Emulators of Azure Blob Storage and Google Cloud Storage on loopback. `make emulators` installs them.

Clients reach an emulator through a proxy that injects faults. They get dummy credentials, and telemetry and the lookup
of cloud metadata are off. Azurite checks signatures and conditional writes. The GCS emulator checks neither, so its
proxy evaluates `ifGenerationMatch=0`.
"""

from __future__ import annotations

import base64
import ctypes
import json
import re
import shutil
import signal
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from http import HTTPStatus
from http.client import HTTPConnection
from typing import Any
from urllib.parse import quote

import fsspec
import pytest
from werkzeug import Request, Response
from werkzeug.serving import WSGIRequestHandler, make_server

from moe_fragment.launch.processes import free_port
from tests.patience import scale_timeout
from tests.s3 import BUCKET

ACCOUNT = "nobody"
ACCOUNT_KEY = base64.b64encode(b"nothing").decode()
_PR_SET_PDEATHSIG = 1
_CONNECTION_HEADERS = ("connection", "keep-alive", "transfer-encoding", "server", "date")


class _Handler(WSGIRequestHandler):
    def make_environ(self) -> dict[str, Any]:
        # WSGI drops headers with an underscore, which Azure's signatures cover.
        return {**super().make_environ(), "raw_headers": dict(self.headers)}


@contextmanager
def serve(handle: Callable[[Request], Response]) -> Iterator[str]:
    """Run an HTTP server on loopback, and yield its URL."""
    server = make_server("127.0.0.1", 0, Request.application(handle), threaded=True, request_handler=_Handler)
    thread = threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True)
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_port}"
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


class Emulator:
    """The proxy of an emulator that has one bucket, whose URL is `bucket`."""

    def __init__(self, scheme: str) -> None:
        self.scheme = scheme
        self.bucket = f"{scheme}://{BUCKET}"
        self.port = free_port()
        self.status_for: Callable[[Request], int | None] = lambda request: None
        """Returns the HTTP status with which to refuse a request, or None to serve it."""
        self._upload_lock = threading.Lock()

    def handle(self, request: Request) -> Response:
        """Refuse or forward one request."""
        body = request.get_data()
        if status := self.status_for(request):
            return self._error(status)
        path = request.environ["RAW_URI"]
        if request.args.get("uploadType") != "multipart":
            return self._forward(request.method, path, body, request.environ["raw_headers"])
        # gcsfs ends lines with LF, so the emulator's MIME parser would drop an object's last byte if that is CR.
        content, _, boundary = body.rpartition(b"\n")
        body = content + b"\r\n" + boundary
        headers = {**request.headers, "Content-Length": str(len(body))}
        with self._upload_lock:
            if request.args.get("ifGenerationMatch") == "0":
                name = json.loads(re.search(rb"\{.*\}", body)[0])["name"]
                stored = f"{request.path.removeprefix('/upload')}/{quote(name, safe='')}"
                if self._forward("GET", stored, b"", {}).status_code == HTTPStatus.OK:
                    return self._error(HTTPStatus.PRECONDITION_FAILED)
            return self._forward(request.method, path, body, headers)

    def _forward(self, method: str, path: str, body: bytes, headers: dict[str, Any]) -> Response:
        with closing(HTTPConnection("127.0.0.1", self.port)) as connection:
            connection.request(method, path, body or None, headers)
            reply = connection.getresponse()
            kept = [
                (name, value) for name, value in reply.getheaders() if name.lower() not in _CONNECTION_HEADERS
            ]
            return Response([reply.read()], reply.status, kept)

    def _error(self, status: int) -> Response:
        if self.scheme == "gs":
            body = json.dumps({"error": {"code": status, "message": "Refused."}})
            return Response(body, status, content_type="application/json")
        code = "AuthorizationPermissionMismatch" if status == HTTPStatus.FORBIDDEN else "ServerBusy"
        body = f"<Error><Code>{code}</Code><Message>Refused.</Message></Error>"
        return Response(body, status, {"x-ms-error-code": code}, content_type="application/xml")


@contextmanager
def azurite() -> Iterator[Emulator]:
    """Run Azurite, and direct adlfs to it. Skip the test if it is not installed."""
    emulator = Emulator("abfs")
    command = ["azurite-blob", "--blobHost", "127.0.0.1", "--blobPort", str(emulator.port)]
    command += ["--disableTelemetry", "--inMemoryPersistence", "--skipApiVersionCheck", "--silent"]
    with pytest.MonkeyPatch.context() as patch, serve(emulator.handle) as url:
        patch.setenv("AZURITE_ACCOUNTS", f"{ACCOUNT}:{ACCOUNT_KEY}")
        patch.setenv(
            "AZURE_STORAGE_CONNECTION_STRING",
            f"DefaultEndpointsProtocol=http;AccountName={ACCOUNT};AccountKey={ACCOUNT_KEY};BlobEndpoint={url}/{ACCOUNT}",
        )
        with _running(command, emulator):
            fsspec.filesystem("abfs", skip_instance_cache=True).mkdir(BUCKET)
            yield emulator


@contextmanager
def gcs() -> Iterator[Emulator]:
    """Run gcp-storage-emulator, and direct gcsfs to it. Skip the test if it is not installed."""
    emulator = Emulator("gs")
    command = ["gcp-storage-emulator", "start", "--host", "127.0.0.1", "--port", str(emulator.port)]
    command += ["--in-memory", "--quiet", "--default-bucket", BUCKET]
    with pytest.MonkeyPatch.context() as patch, serve(emulator.handle) as url:
        patch.setenv("STORAGE_EMULATOR_HOST", url)
        patch.setenv("GCSFS_NO_TELEMETRY", "true")
        patch.setenv("NO_GCE_CHECK", "true")
        # Subprocesses read these variables. fsspec has already read those of this process.
        patch.setenv("GOOGLE_APPLICATION_CREDENTIALS", "/dev/null")
        patch.setenv("FSSPEC_GS_TOKEN", "anon")
        patch.setitem(fsspec.config.conf, "gs", {"token": "anon"})
        with _running(command, emulator):
            yield emulator


@contextmanager
def _running(command: list[str], emulator: Emulator) -> Iterator[None]:
    if shutil.which(command[0]) is None:
        pytest.skip(f"`{command[0]}` is not on PATH; run `make emulators`")
    prctl = ctypes.CDLL(None).prctl
    with tempfile.TemporaryDirectory(prefix="emulator-") as home:
        process = subprocess.Popen(
            command,
            cwd=home,
            stdin=subprocess.DEVNULL,
            preexec_fn=lambda: prctl(_PR_SET_PDEATHSIG, signal.SIGKILL),
        )
        try:
            deadline_s = time.monotonic() + scale_timeout(60.0)
            while not _is_listening(emulator.port):
                if process.poll() is not None or time.monotonic() > deadline_s:
                    raise RuntimeError(f"{command[0]} has not started; see its output")
                time.sleep(0.1)
            yield
        finally:
            process.kill()
            process.wait()
            fsspec.get_filesystem_class(emulator.scheme).clear_instance_cache()


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
