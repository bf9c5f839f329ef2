"""An HTTP proxy on loopback that gives one site its own faulty or slow route to an S3 server."""

from __future__ import annotations

import contextlib
import http.client
import math
import threading
import time
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import urlsplit

_DENIAL = b"<Error><Code>AccessDenied</Code><Message>Access Denied.</Message></Error>"
_HOP_HEADERS = ("connection", "content-length", "expect", "transfer-encoding")


class StoreProxy:
    """Forwards requests to `server_url`. They keep their `Host` header, so their signatures stay valid."""

    def __init__(self, server_url: str) -> None:
        self.denies_writes_until_s = 0.0
        """The `time.monotonic()` value until which writes and deletions are denied."""
        self.is_cut_until_s = 0.0
        """The `time.monotonic()` value until which connections are closed without an answer."""
        self.delay_s = 0.0
        """The round-trip time that is added to each request."""
        self.bytes_per_s = math.inf
        """The bandwidth of each request."""
        self.server = urlsplit(server_url).netloc
        self._listener = _Listener(("127.0.0.1", 0), _Handler)
        self._listener.proxy = self
        self.url = f"http://127.0.0.1:{self._listener.server_port}"
        threading.Thread(target=self._listener.serve_forever, daemon=True).start()

    @property
    def is_faulty(self) -> bool:
        """Whether a fault is still in effect."""
        return time.monotonic() < max(self.denies_writes_until_s, self.is_cut_until_s)

    def close(self) -> None:
        """Stop accepting connections."""
        self._listener.shutdown()
        self._listener.server_close()


class _Listener(ThreadingHTTPServer):
    request_queue_size = 128
    proxy: StoreProxy


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: _Listener

    def handle(self) -> None:
        self._upstream = http.client.HTTPConnection(self.server.proxy.server)
        # A killed machine breaks off its requests.
        with contextlib.closing(self._upstream), contextlib.suppress(OSError, http.client.HTTPException):
            super().handle()

    def _forward(self) -> None:
        proxy = self.server.proxy
        size = int(self.headers.get("Content-Length", 0))
        body = self.rfile.read(size)
        if len(body) < size or time.monotonic() < proxy.is_cut_until_s:
            self.close_connection = True
        elif self.command not in ("GET", "HEAD") and time.monotonic() < proxy.denies_writes_until_s:
            self._answer(HTTPStatus.FORBIDDEN, [("Content-Type", "application/xml")], _DENIAL, len(_DENIAL))
        else:
            headers = {name: value for name, value in self.headers.items() if name.lower() != "expect"}
            time.sleep(proxy.delay_s / 2 + size / proxy.bytes_per_s)
            self._upstream.request(self.command, self.path, body, headers)
            response = self._upstream.getresponse()
            content = response.read()
            time.sleep(proxy.delay_s / 2 + len(content) / proxy.bytes_per_s)
            length = int(response.headers.get("Content-Length", len(content)))
            self._answer(response.status, response.getheaders(), content, length)

    def _answer(self, status: int, headers: list[tuple[str, str]], content: bytes, length: int) -> None:
        self.send_response_only(status)
        for name, value in headers:
            if name.lower() not in _HOP_HEADERS:
                self.send_header(name, value)
        self.send_header("Content-Length", str(length))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, *_: Any) -> None:
        pass

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = _forward
