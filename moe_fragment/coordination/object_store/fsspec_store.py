"""Any other store that fsspec knows and that can create an object only if there is none, such as `gs://`."""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Iterator, Sequence
from typing import Any

from moe_fragment.coordination.object_store.store import StoreError


class Other:
    """See `Store`.

    Args:
        address: as fsspec takes it, whose own settings hold.

    Raises:
        StoreError: fsspec does not know it, or it cannot do that.
    """

    def __init__(self, address: str) -> None:
        import fsspec
        from fsspec.asyn import AsyncFileSystem

        try:
            files, root = fsspec.core.url_to_fs(address)
        except (ImportError, ValueError) as error:
            raise StoreError(str(error)) from None
        self._files: Any = files
        self._root = root.rstrip("/")
        # What fsspec itself does for those that have no way of their own is to look first and write then.
        creates = getattr(type(files), "_pipe_file", AsyncFileSystem._pipe_file)
        if creates is AsyncFileSystem._pipe_file or "mode" not in inspect.signature(creates).parameters:
            raise StoreError(
                f"{type(files).__name__} cannot create a file only if there is none, so that two clusters could both "
                f"take the lead; use s3://, gs://, abfs:// or a directory"
            )

    def names(self, folder: str) -> list[str]:
        path = f"{self._root}/{folder}"
        self._files.invalidate_cache(path)
        with _explained(), contextlib.suppress(FileNotFoundError):
            found = (str(each).rstrip("/") for each in self._files.ls(path, detail=False))
            return [each.rpartition("/")[2] for each in found if each != path]
        return []

    def read(self, name: str) -> bytes | None:
        with _explained(), contextlib.suppress(FileNotFoundError):
            data: bytes = self._files.cat_file(f"{self._root}/{name}")
            return data
        return None

    def write(self, name: str, data: bytes | bytearray) -> None:
        with _explained():
            self._files.pipe_file(f"{self._root}/{name}", bytes(data))

    def create(self, name: str, data: bytes | bytearray) -> bool:
        with _explained(), contextlib.suppress(FileExistsError):
            self._files.pipe_file(f"{self._root}/{name}", bytes(data), mode="create")
            return True
        return False

    def remove(self, names: Sequence[str]) -> None:
        for name in names:
            with _explained(), contextlib.suppress(FileNotFoundError):
                self._files.rm_file(f"{self._root}/{name}")

    def clear(self, folder: str) -> None:
        with _explained(), contextlib.suppress(FileNotFoundError):
            self._files.rm(f"{self._root}/{folder}", recursive=True)


@contextlib.contextmanager
def _explained() -> Iterator[None]:
    """Whatever a file system's own client raises counts as an error of the connection."""
    try:
        yield
    except OSError:
        raise
    except Exception as error:
        raise ConnectionError(str(error)) from None
