"""The object-store interface that the S3, fsspec and shared-directory stores implement."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol


class StoreError(RuntimeError):
    """Raised for a permanent object-store error that a retry cannot fix."""


class Store(Protocol):
    """The interface of a thread-safe object store, such as an S3 bucket.

    Object names have the form `folder/object`. Methods raise `OSError` if a retry may succeed, and `StoreError` if the
    failure is permanent.
    """

    def names(self, folder: str) -> list[str]:
        """List the objects and subfolders in `folder`. A missing folder is treated as empty."""

    def read(self, name: str) -> bytes | None:
        """Return an object's content, or None if it does not exist."""

    def write(self, name: str, data: bytes | bytearray) -> None:
        """Write an object atomically, so that readers never see partial content."""

    def create(self, name: str, data: bytes | bytearray) -> bool:
        """Atomically create an object if it does not exist, and return whether it was created."""

    def remove(self, names: Sequence[str]) -> None:
        """Delete the named objects, ignoring any that do not exist."""

    def clear(self, folder: str) -> None:
        """Delete `folder` recursively. An empty name deletes everything under the store's root."""


def is_store(address: str) -> bool:
    """Return whether `address` is an object-store path or URL rather than `host:port`."""
    return "/" in address
