"""Numbered documents, and a Hugging Face Hub on the loopback interface that serves them as `acme/web`."""

from __future__ import annotations

import contextlib
import gzip
import hashlib
import json
import re
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from unittest import mock
from urllib.parse import parse_qs, unquote, urlsplit

import pyarrow as pa
import pyarrow.parquet as pq
from huggingface_hub import HfFileSystem

OLD, NEW = "a" * 40, "b" * 40


def write_documents(
    folder: Path, files: int, rows: int, ending: str = "parquet", length: int = 16
) -> list[str]:
    """Write and return documents of `length` characters, each beginning with its six-digit number."""
    folder.mkdir(parents=True, exist_ok=True)
    texts = [f"{n:06}{hashlib.shake_128(b'%d' % n).hexdigest(length)}"[:length] for n in range(files * rows)]
    for file in range(files):
        path, part = folder / f"train-{file:03}.{ending}", texts[file * rows : (file + 1) * rows]
        if ending == "parquet":
            pq.write_table(pa.table({"text": part}), path, row_group_size=50, write_statistics=False)
        else:
            path.write_bytes(gzip.compress("\n".join(json.dumps({"text": text}) for text in part).encode()))
    return texts


class Hub(ThreadingHTTPServer):
    """Serves each folder in `root` as the commit of that name."""

    root: Path
    main = OLD
    sent: list[tuple[str, int]]
    """The file name and size of each download."""


class _Handler(BaseHTTPRequestHandler):
    server: Hub

    def do_GET(self) -> None:
        pattern = r"(?:/api)?/datasets/acme/web/?([^/]*)/?([^/]*)/?(.*)"
        match = re.fullmatch(pattern, unquote(urlsplit(self.path).path))
        if not match:
            return self._reply(404, b"", {"X-Error-Code": "RepoNotFound"})
        action, commit, name = match.groups()
        commit = self.server.main if commit in ("", "main") else commit
        path = self.server.root / commit / name
        if not path.exists():
            code = "EntryNotFound" if (self.server.root / commit).exists() else "RevisionNotFound"
            return self._reply(404, b"", {"X-Error-Code": code})
        if action == "resolve":
            return self._send_file(path, commit)
        answer: Any = {"id": "acme/web", "sha": commit}
        if action in ("tree", "paths-info"):
            asked = parse_qs(self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()).get(
                "paths"
            )
            is_recursive = asked is not None or "recursive=true" in self.path.lower()
            entries = {
                str(entry.relative_to(self.server.root / commit)): entry
                for entry in sorted(path.glob("**/*" if is_recursive else "*"))
            }
            answer = [
                {
                    "type": "directory" if entry.is_dir() else "file",
                    "path": name,
                    "size": entry.stat().st_size,
                    "oid": commit,
                }
                for name, entry in entries.items()
                if asked is None or name in asked
            ]
        return self._reply(200, json.dumps(answer).encode(), {})

    do_HEAD = do_POST = do_GET

    def _send_file(self, path: Path, commit: str) -> None:
        span = re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", ""))
        with path.open("rb") as file:
            body = file.read(int(span[2]) + 1 - file.seek(int(span[1])) if span else -1)
        if self.command == "GET":
            self.server.sent.append((str(path.relative_to(self.server.root / commit)), len(body)))
        self._reply(
            206 if span else 200,
            body,
            {"X-Repo-Commit": commit, "ETag": hashlib.sha256(bytes(path)).hexdigest()},
        )

    def _reply(self, status: int, body: bytes, headers: dict[str, str]) -> None:
        self.send_response(status)
        for header in {**headers, "Content-Length": str(len(body))}.items():
            self.send_header(*header)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        pass


@contextlib.contextmanager
def serve_hub(root: Path) -> Iterator[Hub]:
    """Run a hub that serves `root`."""
    with Hub(("127.0.0.1", 0), _Handler) as server:
        server.root, server.sent = root, []
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield server
        finally:
            server.shutdown()


def _resolve_loopback(host: str, port: int, *_: Any, **__: Any) -> list[Any]:
    assert host in ("127.0.0.1", "localhost"), f"the test would contact {host}"
    return [(2, 1, 6, "", ("127.0.0.1", port))]


@contextlib.contextmanager
def use_hub(port: int, cache: Path) -> Iterator[None]:
    """Direct this process's hub clients to the local `port`, and turn off their requests to other hosts."""
    url = f"http://127.0.0.1:{port}"
    with contextlib.ExitStack() as stack:
        for name, value in {
            "huggingface_hub.constants.ENDPOINT": url,
            "huggingface_hub.constants.HUGGINGFACE_CO_URL_TEMPLATE": url
            + "/{repo_id}/resolve/{revision}/{filename}",
            "huggingface_hub.constants.HF_HUB_CACHE": str(cache / "hub"),
            "huggingface_hub.constants.HF_HUB_OFFLINE": False,
            "huggingface_hub.constants.HF_HUB_DISABLE_TELEMETRY": True,
            "huggingface_hub.constants.HF_HUB_DISABLE_IMPLICIT_TOKEN": True,
            "huggingface_hub.hf_api.api.endpoint": url,
            "datasets.config.HF_ENDPOINT": url,
            "datasets.config.HF_HUB_OFFLINE": False,
            "datasets.config.HF_DATASETS_CACHE": cache / "datasets",
            "datasets.config.DOWNLOADED_DATASETS_PATH": cache / "downloads",
            "datasets.config.HF_UPDATE_DOWNLOAD_COUNTS": False,
            "datasets.config.USE_PARQUET_EXPORT": False,
            "socket.getaddrinfo": _resolve_loopback,
        }.items():
            stack.enter_context(mock.patch(name, value))
        stack.callback(HfFileSystem.clear_instance_cache)
        yield
