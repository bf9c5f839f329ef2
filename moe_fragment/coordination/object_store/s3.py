"""An object store backed by an S3-compatible bucket. Credentials, region and endpoint come from the AWS settings."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any

from moe_fragment.coordination.object_store.store import StoreError

_CONNECTIONS = 32
_TIMEOUT_S = 20.0
"""The connect and read timeout of an S3 request."""
_PERMANENT_ERRORS = {
    "AccessDenied": "access is denied",
    "AllAccessDisabled": "access is denied",
    "AuthorizationHeaderMalformed": "the bucket is in another region; set AWS_DEFAULT_REGION",
    "ExpiredToken": "the credentials have expired",
    "InvalidAccessKeyId": "the access key is unknown",
    "InvalidBucketName": "the bucket name is invalid",
    "NoSuchBucket": "there is no such bucket",
    "NotImplemented": "the server does not support conditional writes (If-None-Match)",
    "PermanentRedirect": "the bucket is in another region; set AWS_DEFAULT_REGION",
    "SignatureDoesNotMatch": "the secret access key is wrong",
}
"""The S3 error codes that a retry cannot fix, each with a message for the user."""
_ALREADY_EXISTS = {"PreconditionFailed", "412"}


class S3Store:
    """A `Store` at `bucket/prefix` in S3. Raises StoreError if boto3 or the credentials are missing."""

    def __init__(self, location: str) -> None:
        try:
            import boto3
            from botocore.config import Config
            from botocore.exceptions import BotoCoreError, ClientError
        except ImportError:
            raise StoreError("boto3 is not installed; run `pip install boto3`") from None
        self._bucket, _, prefix = location.partition("/")
        self._prefix = f"{prefix.strip('/')}/" if prefix.strip("/") else ""
        self._client_error, self._core_error = ClientError, BotoCoreError
        config = Config(
            connect_timeout=_TIMEOUT_S,
            read_timeout=_TIMEOUT_S,
            retries={"total_max_attempts": 1},  # StoreClient retries and tracks the outage
            max_pool_connections=_CONNECTIONS,
        )
        try:
            session = boto3.session.Session()
            if session.get_credentials() is None:
                raise StoreError(
                    "there are no credentials for S3; run `aws configure`, or set AWS_ACCESS_KEY_ID and "
                    "AWS_SECRET_ACCESS_KEY"
                )
            self._client: Any = session.client("s3", config=config)
        except BotoCoreError as error:
            raise StoreError(str(error)) from None

    def names(self, folder: str) -> list[str]:
        prefix = f"{self._prefix}{folder}/"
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
            except self._client.exceptions.NoSuchKey:
                return None

    def write(self, name: str, data: bytes | bytearray) -> None:
        with self._translate_errors():
            self._client.put_object(Bucket=self._bucket, Key=self._prefix + name, Body=data)

    def create(self, name: str, data: bytes | bytearray) -> bool:
        with self._translate_errors():
            try:
                self._client.put_object(
                    Bucket=self._bucket, Key=self._prefix + name, Body=data, IfNoneMatch="*"
                )
            except self._client_error as error:
                if _code(error) in _ALREADY_EXISTS:
                    return False
                raise
        return True

    def remove(self, names: Sequence[str]) -> None:
        with self._translate_errors():
            for name in names:
                self._client.delete_object(Bucket=self._bucket, Key=self._prefix + name)

    def clear(self, folder: str) -> None:
        pages = self._client.get_paginator("list_objects_v2")
        prefix = f"{self._prefix}{folder}/" if folder else self._prefix
        with self._translate_errors():
            for page in pages.paginate(Bucket=self._bucket, Prefix=prefix):
                if keys := [{"Key": entry["Key"]} for entry in page.get("Contents", ())]:
                    self._client.delete_objects(Bucket=self._bucket, Delete={"Objects": keys, "Quiet": True})

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        """Convert permanent S3 errors to StoreError and transient ones to ConnectionError."""
        try:
            yield
        except self._client_error as error:
            if reason := _PERMANENT_ERRORS.get(_code(error)):
                raise StoreError(f"s3://{self._bucket}: {reason}") from None
            raise ConnectionError(str(error)) from None
        except self._core_error as error:
            raise ConnectionError(str(error)) from None


def _code(error: Any) -> str:
    """Return the S3 error code of a botocore exception."""
    return str(error.response.get("Error", {}).get("Code", ""))
