"""A model hub on the loopback interface that serves directories, and counts the bytes of each file that it sends."""

from __future__ import annotations

import hashlib
import re
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

REVISION = "b" * 40


class Hub(ThreadingHTTPServer):
    """Serves the directory `root/NAME` as the model `lab/NAME`."""

    request_queue_size = 64

    def __init__(self, root: Path) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.root = root
        self.sent_bytes: Counter[str] = Counter()
        self.weights_status: int | None = None
        """If set, the answer to every request for a safetensors file."""


class _Handler(BaseHTTPRequestHandler):
    server: Hub

    def do_HEAD(self) -> None:
        self._answer(with_body=False)

    def do_GET(self) -> None:
        self._answer(with_body=True)

    def log_message(self, *_: object) -> None:
        pass

    def _answer(self, *, with_body: bool) -> None:
        match = re.fullmatch(r"/lab/([\w-]+)/resolve/\w+/([\w.-]+)", self.path)
        path = self.server.root / match[1] / match[2] if match else None
        if path is None or not path.is_file():
            self._send_headers(HTTPStatus.NOT_FOUND, 0, {"X-Error-Code": "EntryNotFound"})
            return
        if self.server.weights_status and path.suffix == ".safetensors":
            self._send_headers(self.server.weights_status, 0, {})
            return
        start = 0
        end = path.stat().st_size
        if requested := re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", "")):
            start = int(requested[1])
            end = min(end, int(requested[2]) + 1)
        status = HTTPStatus.PARTIAL_CONTENT if requested else HTTPStatus.OK
        self._send_headers(status, end - start, {"ETag": f'"{hashlib.sha1(bytes(path)).hexdigest()}"'})
        if with_body:
            self.server.sent_bytes[path.name] += end - start
            with path.open("rb") as file:
                file.seek(start)
                self.wfile.write(file.read(end - start))

    def _send_headers(self, status: int, size_bytes: int, headers: dict[str, str]) -> None:
        self.send_response(status)
        for name, value in {"X-Repo-Commit": REVISION, "Content-Length": str(size_bytes), **headers}.items():
            self.send_header(name, value)
        self.end_headers()


@contextmanager
def serve_hub(root: Path, cache: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    """Direct the hub client of this process to a `Hub`, with an empty cache and no token."""
    with Hub(root) as hub:
        url = f"http://127.0.0.1:{hub.server_port}"
        settings = {
            "constants.ENDPOINT": url,
            "constants.HUGGINGFACE_CO_URL_TEMPLATE": url + "/{repo_id}/resolve/{revision}/{filename}",
            "constants.HF_HUB_CACHE": str(cache),
            "constants.HF_HUB_OFFLINE": False,
            "constants.HF_HUB_DISABLE_TELEMETRY": True,
            "constants.HF_HUB_DISABLE_IMPLICIT_TOKEN": True,
            "hf_api.api.endpoint": url,
        }
        for name, value in settings.items():
            monkeypatch.setattr(f"huggingface_hub.{name}", value)
        # transformers caches a client, which would keep retrying the port of an earlier test's server.
        monkeypatch.setattr("transformers.utils.hub._hf_api", None, raising=False)
        monkeypatch.setattr(
            "socket.getaddrinfo", lambda *_, **__: [(2, 1, 6, "", hub.server_address)]
        )  # no other host
        threading.Thread(target=hub.serve_forever, args=(0.01,)).start()
        try:
            yield hub
        finally:
            hub.shutdown()
