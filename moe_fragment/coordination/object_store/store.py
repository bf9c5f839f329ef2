"""What a store has to do to carry a fleet's messages, and which kinds there are."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

_S3 = ("s3://", "s3a://")
_FILE = "file://"


class StoreError(RuntimeError):
    """The store cannot be used, and trying again does not help; the message says what to do."""


class Store(Protocol):
    """Whole objects by name; a name is `folder/object`. Any thread may use it.

    An error that may pass is raised as it is, any other as `StoreError`.
    """

    def names(self, folder: str) -> list[str]:
        """The objects of a folder and its folders; none if there is no such folder."""

    def read(self, name: str) -> bytes | None:
        """An object; None if it is not there."""

    def write(self, name: str, data: bytes | bytearray) -> None:
        """Nobody sees the object before it is whole."""

    def create(self, name: str, data: bytes | bytearray) -> bool:
        """Write the object if there is none of that name: of several that try, one succeeds."""

    def remove(self, names: Sequence[str]) -> None:
        """Objects, whether they are there or not."""

    def clear(self, folder: str) -> None:
        """Remove a folder with all that is in it; without a name, all that there is."""


def is_store(address: str) -> bool:
    """Whether an address is that of a store, and not `host:port`."""
    return "/" in address


def open_store(address: str) -> Store:
    """The store at a directory's path, or at `s3://bucket/prefix`.

    Raises:
        StoreError: there is none of that kind, or what it takes is not installed.
    """
    if address.startswith(_S3):
        from moe_fragment.coordination.object_store.s3 import Bucket

        return Bucket(address.partition("://")[2])
    path = address.removeprefix(_FILE)
    if "://" not in path:
        from moe_fragment.coordination.object_store.filesystem import SharedDirectory

        return SharedDirectory(path)
    from moe_fragment.coordination.object_store.fsspec_store import Other

    return Other(address)
