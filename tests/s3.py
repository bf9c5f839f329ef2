"""An in-process S3 server (moto) on loopback, with fault injection.

It can simulate outages, latency and the delayed visibility of eventually consistent stores.
`AWS_ENDPOINT_URL` directs all clients in this process and its subprocesses to it.
"""

from __future__ import annotations

import functools
import logging
import re
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

BUCKET = "fleets"
ACCESS_KEY, SECRET_KEY = "nobody", "nothing"
_LISTED = re.compile(rb"<Contents>.*?<Key>(.*?)</Key>.*?</Contents>", re.DOTALL)
_STATUSES = {
    "ExpiredToken": "400 Bad Request",
    "TooManyRequests": "429 Too Many Requests",
    "SlowDown": "503 Service Unavailable",
}
_SHUT = b"<Error><Code>ServiceUnavailable</Code><Message>Please try again.</Message></Error>"


class S3:
    """A running server; its attributes may be changed at any time."""

    def __init__(self) -> None:
        from moto.moto_server.werkzeug_app import (
            DomainDispatcherApplication,
            MotoRequestHandler,
            create_backend_app,
        )
        from werkzeug.serving import make_server

        dispatcher: Any = DomainDispatcherApplication(create_backend_app)
        # moto otherwise compares every request's host with the addresses of all its services.
        dispatcher.get_backend_for_host = functools.cache(dispatcher.get_backend_for_host)
        self._app: Callable[..., Any] = dispatcher
        self._written_s: dict[str, float] = {}
        self.refuses_until_s = 0.0
        """The `time.monotonic()` value until which all requests are refused."""
        self.slow_s = 0.0
        """The minimum latency of a request."""
        self.late_s = 0.0
        """The delay before a new object becomes visible."""
        self.error_for: Callable[[dict[str, Any]], str | None] = lambda environ: None
        """Returns the S3 error code with which to refuse a WSGI request, or None to serve it."""
        self.refused = 0
        """The number of refused requests."""
        self.requests: Counter[str] = Counter()
        """Request counts by billing category."""
        self.sent_bytes = self.received_bytes = 0
        """The bytes of object data transferred."""
        logging.getLogger("werkzeug").setLevel(logging.ERROR)
        self._server = make_server("127.0.0.1", 0, self, threaded=True, request_handler=MotoRequestHandler)
        self.url = f"http://127.0.0.1:{self._server.server_port}"
        self._thread = threading.Thread(target=self._server.serve_forever, daemon=True)
        self._thread.start()

    def __call__(self, environ: dict[str, Any], start: Callable[..., Any]) -> Iterable[bytes]:
        """Handle one WSGI request."""
        time.sleep(self.slow_s)
        if time.monotonic() < self.refuses_until_s:
            self.refused += 1
            start("503 Service Unavailable", [("Content-Type", "application/xml")])
            return [_SHUT]
        if code := self.error_for(environ):
            self.refused += 1
            environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
            error = f"<Error><Code>{code}</Code><Message>Refused.</Message></Error>"
            status = _STATUSES.get(code, "403 Forbidden")
            if code == "AccessDenied" and environ.get("QUERY_STRING") == "delete":  # reported per key
                status, error = "200 OK", f"<DeleteResult>{error}</DeleteResult>"
            start(status, [("Content-Type", "application/xml")])
            return [error.encode()]
        method, path = environ["REQUEST_METHOD"], environ["PATH_INFO"]
        lists = method == "GET" and "list-type" in environ.get("QUERY_STRING", "")
        self.requests["LIST" if lists else method] += 1
        if method == "PUT":
            self.received_bytes += int(environ.get("CONTENT_LENGTH") or 0)
            self._written_s.setdefault(path, time.monotonic())
        if method == "GET" and not lists and self._is_late(path):
            start("404 Not Found", [("Content-Type", "application/xml")])
            return [b"<Error><Code>NoSuchKey</Code><Message>Not yet.</Message></Error>"]
        if not lists or not self.late_s:
            answer = self._app(environ, start)
            if method != "GET" or lists:
                return answer  # type: ignore[no-any-return]
            body = b"".join(answer)
            self.sent_bytes += len(body)
            return [body]
        output: list[Any] = []
        body = b"".join(self._app(environ, lambda *arguments: output.extend(arguments)))
        bucket = path.strip("/")
        body = _LISTED.sub(
            lambda result: b"" if self._is_late(f"/{bucket}/{result[1].decode()}") else result[0], body
        )
        headers = [(name, value) for name, value in output[1] if name.lower() != "content-length"]
        start(output[0], [*headers, ("Content-Length", str(len(body)))])
        return [body]

    def _is_late(self, path: str) -> bool:
        return time.monotonic() - self._written_s.get(path, 0.0) < self.late_s

    def close(self) -> None:
        """Stop the server."""
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()


def limit_writes_per_key() -> Callable[[dict[str, Any]], str | None]:
    """Return an `error_for` that allows one write or deletion per second and key, after Cloudflare R2's limit.

    The second starts at the first repeated write, so that a slow machine meets the limit too.
    """
    written: set[str] = set()
    refused_at_s: dict[str, float] = {}

    def error_for(request: dict[str, Any]) -> str | None:
        if request["REQUEST_METHOD"] not in ("PUT", "DELETE"):
            return None
        key = request["PATH_INFO"]
        now_s = time.monotonic()
        if key in written and now_s - refused_at_s.setdefault(key, now_s) < 1.0:
            return "TooManyRequests"
        written.add(key)
        refused_at_s.pop(key, None)
        return None

    return error_for


def client_environment(url: str) -> dict[str, str]:
    """Return the variables that direct S3 clients to `url`, and keep them from looking for real credentials."""
    return {
        "AWS_ENDPOINT_URL": url,
        "AWS_ACCESS_KEY_ID": ACCESS_KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET_KEY,
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": "/dev/null",
        "AWS_SHARED_CREDENTIALS_FILE": "/dev/null",
    }


@contextmanager
def s3(set_variable: Callable[[str, str], None]) -> Iterator[S3]:
    """Run a server with one bucket, and configure clients through `set_variable(name, value)`."""
    import boto3
    from moto.core.base_backend import BackendDict

    BackendDict.reset()  # the objects of earlier servers are global
    server = S3()
    for name, value in client_environment(server.url).items():
        set_variable(name, value)
    try:
        boto3.client("s3").create_bucket(Bucket=BUCKET)
        server.requests.clear()
        yield server
    finally:
        server.close()
