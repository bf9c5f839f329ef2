"""An object store backed by an S3-compatible bucket. Credentials, region and endpoint come from the AWS settings."""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus
from typing import Any

from moe_fragment.coordination.object_store.errors import http_status, is_denial
from moe_fragment.coordination.object_store.store import StoreError

_CONNECTIONS = 32
_TIMEOUT_S = 20.0
"""The connect and read timeout of an S3 request."""
_RELOAD_S = 5.0
"""The minimum interval between two lookups of the credentials while requests are refused."""
_THROTTLED_WAITS_S = (1.0, 2.0)
"""The delays before repeating a write after HTTP 429. Cloudflare R2 allows one write per second to each key."""
_CHECKSUM_DEFAULTS = {
    name: (name, f"AWS_{name.upper()}", "when_required", None)
    for name in ("request_checksum_calculation", "response_checksum_validation")
}
"""Defaults that the user's AWS settings override. Several S3 services reject boto3's optional checksums (boto3 issue
4400), and `StoreClient` signs every object anyway."""
_PERMANENT_ERRORS = {
    "AccessDenied": "access is denied",
    "AllAccessDisabled": "access is denied",
    "AuthorizationHeaderMalformed": "the bucket is in another region; set AWS_DEFAULT_REGION",
    "ExpiredToken": "the credentials have expired",
    "InvalidAccessKeyId": "the access key is unknown",
    "InvalidBucketName": "the bucket name is invalid",
    "InvalidToken": "the session token is invalid",
    "NoSuchBucket": "there is no such bucket",
    "NotImplemented": "the server does not support conditional writes (If-None-Match)",
    "PermanentRedirect": "the bucket is in another region; set AWS_DEFAULT_REGION",
    "SignatureDoesNotMatch": "the secret access key is wrong",
    "TokenRefreshRequired": "the credentials have expired",
}
"""The S3 error codes that a retry cannot fix, each with a message for the user."""
_ALREADY_EXISTS = {"PreconditionFailed", "412"}


class S3Store:
    """A `Store` at `bucket/prefix` in S3. Raises StoreError if boto3 or the credentials are missing."""

    def __init__(self, location: str) -> None:
        self._bucket, _, prefix = location.partition("/")
        self._prefix = f"{prefix.strip('/')}/" if prefix.strip("/") else ""
        self._client, self._credentials = _connect()
        self._reload_lock = threading.Lock()
        self._reloaded_at_s = -math.inf

    def names(self, folder: str) -> list[str]:
        prefix = f"{self._prefix}{folder}/" if folder else self._prefix
        keys: list[str] = []
        more: dict[str, str] = {}
        while True:
            with self._translate_errors():
                page = self._client.list_objects_v2(Bucket=self._bucket, Prefix=prefix, Delimiter="/", **more)
            keys += [entry["Key"] for entry in page.get("Contents", ())]
            keys += [entry["Prefix"].rstrip("/") for entry in page.get("CommonPrefixes", ())]
            if not page.get("IsTruncated"):
                return [key.removeprefix(prefix) for key in keys]
            more = {"ContinuationToken": page["NextContinuationToken"]}

    def read(self, name: str) -> bytes | None:
        with self._translate_errors():
            try:
                response = self._client.get_object(Bucket=self._bucket, Key=self._prefix + name)
                data: bytes = response["Body"].read()
                return data
            except Exception as error:
                if _code(error) == "NoSuchKey":
                    return None
                raise

    def write(self, name: str, data: bytes | bytearray) -> None:
        with self._translate_errors():
            self._modify(self._client.put_object, name, Body=data)

    def create(self, name: str, data: bytes | bytearray) -> bool:
        with self._translate_errors():
            try:
                self._modify(self._client.put_object, name, Body=data, IfNoneMatch="*")
            except Exception as error:
                if _code(error) in _ALREADY_EXISTS:
                    return False
                raise
        return True

    def remove(self, names: Sequence[str]) -> None:
        with self._translate_errors():
            for name in names:
                self._modify(self._client.delete_object, name)

    def clear(self, folder: str) -> None:
        # Bulk deletion requires a checksum that several services reject, and reports refusals inside HTTP 200.
        pages = self._client.get_paginator("list_objects_v2")
        prefix = f"{self._prefix}{folder}/" if folder else self._prefix
        with self._translate_errors():
            names = [
                entry["Key"].removeprefix(self._prefix)
                for page in pages.paginate(Bucket=self._bucket, Prefix=prefix)
                for entry in page.get("Contents", ())
            ]
        if threading.main_thread().is_alive():
            with ThreadPoolExecutor(_CONNECTIONS // 2) as threads:
                list(threads.map(lambda name: self.remove([name]), names))
        else:  # executors accept no work in atexit handlers
            self.remove(names)

    def _modify(self, request: Callable[..., object], name: str, **arguments: object) -> None:
        """Write or delete an object. Wait out a rate limit on its key, which callers would take for an outage."""
        for wait_s in (*_THROTTLED_WAITS_S, None):
            try:
                request(Bucket=self._bucket, Key=self._prefix + name, **arguments)
                return
            except Exception as error:
                if wait_s is None or http_status(error) != HTTPStatus.TOO_MANY_REQUESTS:
                    raise
                time.sleep(wait_s)

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        """Raise StoreError for permanent failures such as denied access, and ConnectionError for all others."""
        try:
            self._credentials.get_frozen_credentials()  # refreshes those of a role, SSO or `credential_process`
        except Exception as error:
            self._reload_credentials()
            raise StoreError(
                f"s3://{self._bucket}: the credentials cannot be renewed ({error}); log in to AWS again on this host"
            ) from None
        try:
            yield
        except (
            Exception
        ) as error:  # botocore does not wrap all of urllib3's errors, such as TLS errors in a body
            if _code(error) not in _PERMANENT_ERRORS and not is_denial(error):
                raise ConnectionError(str(error)) from None
            self._reload_credentials()
            raise StoreError(f"s3://{self._bucket}: {_PERMANENT_ERRORS.get(_code(error), error)}") from None

    def _reload_credentials(self) -> None:
        """Reload the AWS credentials, so that later requests use any updated keys.

        This creates a new client, because a boto3 session reads the credentials file only once.
        """
        with self._reload_lock:
            if time.monotonic() - self._reloaded_at_s >= _RELOAD_S:
                with contextlib.suppress(StoreError):  # the file may be half written
                    self._client, self._credentials = _connect()
                self._reloaded_at_s = time.monotonic()


def _connect() -> tuple[Any, Any]:
    """Return an S3 client and its credentials from the current AWS settings, or raise StoreError."""
    try:
        import boto3
        from botocore.config import Config
        from botocore.exceptions import BotoCoreError
        from botocore.session import Session
    except ImportError:
        raise StoreError("boto3 is not installed; run `pip install boto3`") from None
    config = Config(
        connect_timeout=_TIMEOUT_S,
        read_timeout=_TIMEOUT_S,
        retries={"total_max_attempts": 1},  # StoreClient retries and tracks the outage
        max_pool_connections=_CONNECTIONS,
    )
    try:
        session = boto3.session.Session(botocore_session=Session(_CHECKSUM_DEFAULTS))
        if (credentials := session.get_credentials()) is None:
            raise StoreError(
                "there are no credentials for S3; run `aws configure`, or set AWS_ACCESS_KEY_ID and "
                "AWS_SECRET_ACCESS_KEY"
            )
        return session.client("s3", config=config), credentials
    except (BotoCoreError, ValueError) as error:
        raise StoreError(str(error)) from None


def _response(error: Exception) -> dict[str, Any]:
    """Return the parsed S3 response that caused an exception; empty if there was none."""
    response = getattr(error, "response", None)
    return response if isinstance(response, dict) else {}


def _code(error: Exception) -> str:
    """Return the S3 error code of an exception; empty if it has none."""
    return str(_response(error).get("Error", {}).get("Code", ""))
