"""A bucket of S3, or of whatever speaks S3: credentials, region and endpoint are where Amazon's own tools have them."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any

from moe_fragment.coordination.object_store.store import StoreError

_CONNECTIONS = 32
_ANSWER_S = 20.0
"""Longest silence within a request."""
_LASTING = {
    "AccessDenied": "access is denied",
    "AllAccessDisabled": "access is denied",
    "AuthorizationHeaderMalformed": "the bucket is in another region; set AWS_DEFAULT_REGION",
    "ExpiredToken": "the credentials have expired",
    "InvalidAccessKeyId": "the access key is unknown",
    "InvalidBucketName": "that is no name of a bucket",
    "NoSuchBucket": "there is no such bucket",
    "NotImplemented": "it cannot create an object only if there is none (If-None-Match)",
    "PermanentRedirect": "the bucket is in another region; set AWS_DEFAULT_REGION",
    "SignatureDoesNotMatch": "the secret access key is wrong",
}
"""Errors that do not pass."""
_THERE_ALREADY = {"PreconditionFailed", "412"}


class Bucket:
    """See `Store`.

    Args:
        place: `bucket/prefix`.

    Raises:
        StoreError: boto3 is not installed, or there are no credentials.
    """

    def __init__(self, place: str) -> None:
        try:
            import boto3
            from botocore.config import Config
            from botocore.exceptions import BotoCoreError, ClientError
        except ImportError:
            raise StoreError("boto3 is not installed; install moe_fragment[s3]") from None
        self._bucket, _, prefix = place.partition("/")
        self._prefix = f"{prefix.strip('/')}/" if prefix.strip("/") else ""
        self._refused, self._other = ClientError, BotoCoreError
        config = Config(
            connect_timeout=_ANSWER_S,
            read_timeout=_ANSWER_S,
            retries={"total_max_attempts": 1},  # whoever asks tries again, and counts that
            max_pool_connections=_CONNECTIONS,
        )
        try:
            session = boto3.session.Session()
            if session.get_credentials() is None:
                raise StoreError(
                    "there are no credentials; give them as to Amazon's own tools, such as by `aws configure` or in "
                    "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
                )
            self._client: Any = session.client("s3", config=config)
        except BotoCoreError as error:
            raise StoreError(str(error)) from None

    def names(self, folder: str) -> list[str]:
        within = f"{self._prefix}{folder}/"
        found: list[str] = []
        more: dict[str, str] = {}
        while True:
            with self._explained():
                page = self._client.list_objects_v2(Bucket=self._bucket, Prefix=within, Delimiter="/", **more)
            found += [each["Key"] for each in page.get("Contents", ())]
            found += [each["Prefix"].rstrip("/") for each in page.get("CommonPrefixes", ())]
            if not page.get("IsTruncated"):
                return [key.removeprefix(within) for key in found]
            more = {"ContinuationToken": page["NextContinuationToken"]}

    def read(self, name: str) -> bytes | None:
        with self._explained():
            try:
                answer = self._client.get_object(Bucket=self._bucket, Key=self._prefix + name)
                data: bytes = answer["Body"].read()
                return data
            except self._client.exceptions.NoSuchKey:
                return None

    def write(self, name: str, data: bytes | bytearray) -> None:
        with self._explained():
            self._client.put_object(Bucket=self._bucket, Key=self._prefix + name, Body=data)

    def create(self, name: str, data: bytes | bytearray) -> bool:
        with self._explained():
            try:
                self._client.put_object(
                    Bucket=self._bucket, Key=self._prefix + name, Body=data, IfNoneMatch="*"
                )
            except self._refused as error:
                if _code(error) in _THERE_ALREADY:
                    return False
                raise
        return True

    def remove(self, names: Sequence[str]) -> None:
        with self._explained():
            for name in names:
                self._client.delete_object(Bucket=self._bucket, Key=self._prefix + name)

    def clear(self, folder: str) -> None:
        pages = self._client.get_paginator("list_objects_v2")
        within = f"{self._prefix}{folder}/" if folder else self._prefix
        with self._explained():
            for page in pages.paginate(Bucket=self._bucket, Prefix=within):
                if keys := [{"Key": each["Key"]} for each in page.get("Contents", ())]:
                    self._client.delete_objects(Bucket=self._bucket, Delete={"Objects": keys, "Quiet": True})

    @contextlib.contextmanager
    def _explained(self) -> Iterator[None]:
        """Errors that do not pass, in a sentence; the others as those of a connection."""
        try:
            yield
        except self._refused as error:
            if why := _LASTING.get(_code(error)):
                raise StoreError(f"s3://{self._bucket}: {why}") from None
            raise ConnectionError(str(error)) from None
        except self._other as error:
            raise ConnectionError(str(error)) from None


def _code(error: Any) -> str:
    """What S3 calls an error."""
    return str(error.response.get("Error", {}).get("Code", ""))
