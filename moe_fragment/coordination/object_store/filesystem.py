"""An object store backed by a directory that all clusters mount, for example over NFS."""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
from collections.abc import Sequence
from pathlib import Path

from moe_fragment.coordination.object_store.store import StoreError

_NO_LINKS = (errno.EPERM, errno.ENOTSUP)


class SharedDirectory:
    """A `Store` in a directory, created on demand. Renames and hard links make writes atomic, even on NFS."""

    def __init__(self, path: str) -> None:
        self._path = Path(path).expanduser().absolute()

    def names(self, folder: str) -> list[str]:
        with contextlib.suppress(FileNotFoundError):
            return [name for name in os.listdir(self._path / folder) if not name.startswith(".")]
        return []

    def read(self, name: str) -> bytes | None:
        with contextlib.suppress(FileNotFoundError):
            return (self._path / name).read_bytes()
        return None

    def write(self, name: str, data: bytes | bytearray) -> None:
        os.replace(self._write_temporary(name, data), self._path / name)

    def create(self, name: str, data: bytes | bytearray) -> bool:
        written = self._write_temporary(name, data)
        try:
            os.link(written, self._path / name)
        except FileExistsError:
            return False
        except OSError as error:
            if error.errno in _NO_LINKS:
                raise StoreError(
                    f"{self._path} is on a file system without hard links, which atomic file creation needs; "
                    "use a directory on another file system"
                ) from None
            raise
        finally:
            written.unlink()
        return True

    def _write_temporary(self, name: str, data: bytes | bytearray) -> Path:
        """Write `data` to a hidden temporary file next to the object's final path, and return that file's path."""
        path = self._path / name
        partial = path.with_name(f".{path.name}.{os.urandom(4).hex()}")
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            partial.write_bytes(data)
        except OSError:
            with contextlib.suppress(OSError):
                partial.unlink()
            raise
        return partial

    def remove(self, names: Sequence[str]) -> None:
        for name in names:
            (self._path / name).unlink(missing_ok=True)

    def clear(self, folder: str) -> None:
        shutil.rmtree(self._path / folder, ignore_errors=True)
