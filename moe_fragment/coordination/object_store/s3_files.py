"""Let `datasets` read `s3://` URLs through boto3.

The usual driver, s3fs, restricts the versions of boto3's dependencies, so the `s3` extra does not include it. If s3fs
is installed, it is used instead. Credentials, region and endpoint come from the AWS settings.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http import HTTPStatus
from importlib.util import find_spec
from typing import Any

import fsspec

from moe_fragment.coordination.object_store.errors import http_status


def register_s3() -> None:
    """Make `s3://` URLs readable through fsspec, unless another driver is available."""
    if "s3" not in fsspec.registry and find_spec("s3fs") is None:
        fsspec.register_implementation("s3", S3Files)


class S3Files(fsspec.AbstractFileSystem):
    """A read-only fsspec file system for S3. The base class provides globs and buffered files."""

    protocol = "s3"

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        try:
            import boto3
        except ImportError:
            raise ImportError("s3:// URLs need boto3: pip install 'moe_fragment[s3]'") from None
        self._client = boto3.Session().client("s3")

    def ls(self, path: str, detail: bool = True, **_: Any) -> list[Any]:
        bucket, key = self._split(path)
        pages, entries = self._client.get_paginator("list_objects_v2"), []
        # A failed listing must not raise OSError: fsspec's glob would silently omit the directory.
        try:
            for page in pages.paginate(Bucket=bucket, Prefix=key and f"{key}/", Delimiter="/"):
                entries += [_directory(bucket, entry["Prefix"]) for entry in page.get("CommonPrefixes", ())]
                entries += [
                    _file(bucket, entry["Key"], entry["Size"], entry["ETag"])
                    for entry in page.get("Contents", ())
                    if not entry["Key"].endswith("/")
                ]
        except OSError as error:
            raise RuntimeError(f"s3://{bucket}/{key} cannot be listed") from error
        return entries if detail else [entry["name"] for entry in entries]

    def info(self, path: str, **_: Any) -> dict[str, Any]:
        bucket, key = self._split(path)
        if key:
            with suppress(FileNotFoundError), self._as_os_errors():
                head = self._head(bucket, key)
                return _file(bucket, key, head["ContentLength"], head["ETag"])
            if not self.ls(path):
                raise FileNotFoundError(f"s3://{bucket}/{key} does not exist")
        return _directory(bucket, key)

    def exists(self, path: str, **_: Any) -> bool:
        # The base class reports every error, such as an outage, as a missing file.
        try:
            self.info(path)
        except FileNotFoundError:
            return False
        return True

    def cat_file(self, path: str, start: int | None = None, end: int | None = None, **_: Any) -> bytes:
        bucket, key = self._split(path)
        if start is None or end is None or min(start, end) < 0:
            start, end, _step = slice(start, end).indices(self.size(path))
        if start >= end:
            return b""
        with self._as_os_errors():
            response = self._client.get_object(Bucket=bucket, Key=key, Range=f"bytes={start}-{end - 1}")
            return bytes(response["Body"].read())

    def _head(self, bucket: str, key: str) -> Any:
        try:
            return self._client.head_object(Bucket=bucket, Key=key)
        except self._client.exceptions.ClientError as error:
            if http_status(error) in (HTTPStatus.BAD_REQUEST, HTTPStatus.FORBIDDEN):
                # A response to HEAD has no body. A GET fails with the reason, such as an expired token.
                self._client.get_object(Bucket=bucket, Key=key, Range="bytes=0-0")["Body"].close()
            raise

    def _split(self, path: str) -> tuple[str, str]:
        bucket, _, key = self._strip_protocol(path).partition("/")
        return bucket, key

    @contextmanager
    def _as_os_errors(self) -> Iterator[None]:
        try:
            yield
        except self._client.exceptions.ClientError as error:
            status = error.response["ResponseMetadata"]["HTTPStatusCode"]
            raise {403: PermissionError, 404: FileNotFoundError}.get(status, OSError)(str(error)) from error


def _file(bucket: str, key: str, size_bytes: int, etag: str) -> dict[str, Any]:
    return {"name": f"{bucket}/{key}", "type": "file", "size": size_bytes, "ETag": etag}


def _directory(bucket: str, key: str) -> dict[str, Any]:
    return {"name": f"{bucket}/{key}".rstrip("/"), "type": "directory", "size": 0}
