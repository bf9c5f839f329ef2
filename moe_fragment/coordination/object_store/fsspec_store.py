"""An object store backed by any fsspec file system that has atomic create-if-absent, such as `gs://`."""

from __future__ import annotations

import contextlib
import inspect
import math
import re
import threading
import time
from collections.abc import Iterator, Sequence
from http import HTTPStatus
from typing import Any

from moe_fragment.coordination.object_store.drivers import missing_driver_message, storage_extras
from moe_fragment.coordination.object_store.errors import http_status, is_denial
from moe_fragment.coordination.object_store.store import StoreError

_RELOAD_S = 5.0
"""The minimum interval between two lookups of the credentials while requests are refused."""


class FsspecStore:
    """An object store accessed through an fsspec URL, such as `gs://bucket/path`.

    Raises:
        StoreError: the URL is unsupported, or its file system has no atomic create-if-absent operation.
    """

    def __init__(self, address: str) -> None:
        self._address = address
        self._is_azure = "azure" in storage_extras(address)
        self._files, self._root = self._connect()
        self._bucket = f"{address.partition('://')[0]}://{self._root.partition('/')[0]}"
        self._reload_lock = threading.Lock()
        self._reloaded_at_s = -math.inf
        if not _has_conditional_writes(self._files):
            raise StoreError(
                f"{type(self._files).__name__} lacks atomic create-if-absent, which a fleet needs of an object store; "
                "use an s3://, gs:// or abfs:// URL, or a shared directory"
            )

    def names(self, folder: str) -> list[str]:
        path = f"{self._root}/{folder}".rstrip("/")
        self._files.invalidate_cache(path)
        with self._translate_errors(), contextlib.suppress(FileNotFoundError):
            entries = (str(entry).rstrip("/") for entry in self._files.ls(path, detail=False))
            return [entry.rpartition("/")[2] for entry in entries if entry != path]
        return []

    def read(self, name: str) -> bytes | None:
        with self._translate_errors(), contextlib.suppress(FileNotFoundError):
            data: bytes = self._files.cat_file(f"{self._root}/{name}")
            return data
        return None

    def write(self, name: str, data: bytes | bytearray) -> None:
        with self._translate_errors():
            self._files.pipe_file(f"{self._root}/{name}", bytes(data))

    def create(self, name: str, data: bytes | bytearray) -> bool:
        with self._translate_errors(), contextlib.suppress(FileExistsError):
            self._files.pipe_file(f"{self._root}/{name}", bytes(data), mode="create")
            return True
        return False

    def remove(self, names: Sequence[str]) -> None:
        for name in names:
            with self._translate_errors(), contextlib.suppress(FileNotFoundError):
                self._files.rm_file(f"{self._root}/{name}")

    def clear(self, folder: str) -> None:
        with self._translate_errors(), contextlib.suppress(FileNotFoundError):
            self._files.rm(f"{self._root}/{folder}", recursive=True)

    def _connect(self) -> tuple[Any, str]:
        """Return a new file system with the current credentials, and the path of the store in it."""
        import fsspec

        try:
            # A cached listing of a folder's parent would hide the objects that other processes have written since.
            files, root = fsspec.core.url_to_fs(
                self._address, use_listings_cache=False, skip_instance_cache=True
            )
        except ImportError as error:
            raise StoreError(missing_driver_message(self._address, error)) from None
        except ValueError as error:
            message = str(error)
            if self._is_azure:
                message += (
                    "; set AZURE_STORAGE_CONNECTION_STRING, or AZURE_STORAGE_ACCOUNT_NAME and credentials"
                )
            raise StoreError(message) from None
        if self._is_azure:
            # Azure's retries hide an outage for a minute, so heartbeats time out. adlfs has no option for them.
            with contextlib.suppress(AttributeError):
                files.service_client._config.retry_policy.total_retries = 0
        return files, root.rstrip("/")

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        """Raise StoreError for permanent failures such as denied access, and OSError for all others."""
        try:
            yield
        except Exception as error:
            status = http_status(error)
            if is_denial(error):
                self._reload_credentials()
                raise StoreError(f"{self._bucket}: access is denied ({_describe(error)})") from None
            # Only writes get here with this error: the other operations accept a missing object.
            if isinstance(error, FileNotFoundError) or status == HTTPStatus.NOT_FOUND:
                raise StoreError(f"{self._bucket}: there is no such bucket or container") from None
            if status == HTTPStatus.BAD_REQUEST:
                raise StoreError(f"{self._bucket}: the request is refused ({_describe(error)})") from None
            if isinstance(error, OSError):
                raise
            raise ConnectionError(_describe(error)) from None

    def _reload_credentials(self) -> None:
        """Replace the file system, because gcsfs reads a credentials file only once."""
        if self._is_azure:  # adlfs renews tokens itself, and takes keys only from the environment
            return
        with self._reload_lock:
            if time.monotonic() - self._reloaded_at_s >= _RELOAD_S:
                with contextlib.suppress(StoreError):  # the file may be half written
                    self._files, _ = self._connect()
                self._reloaded_at_s = time.monotonic()


def _has_conditional_writes(files: Any) -> bool:
    """Return whether a file system accepts `mode="create"`. `StoreClient.check_access` tests that it obeys."""
    from fsspec.asyn import AsyncFileSystem

    pipe_file = getattr(type(files), "_pipe_file", AsyncFileSystem._pipe_file)
    if pipe_file is AsyncFileSystem._pipe_file:
        return False  # fsspec's fallback checks for the file and then writes it, which is not atomic
    parameters = inspect.signature(pipe_file).parameters.values()
    return any(
        parameter.name == "mode" or parameter.kind is parameter.VAR_KEYWORD for parameter in parameters
    )


def _describe(error: Exception) -> str:
    """Return an error's message on one line, without the copy of the response that Azure appends."""
    message = re.split(r"\n(?:RequestId|Content):", str(error.__cause__ or error))[0]
    return " ".join(message.split()) or type(error).__name__
