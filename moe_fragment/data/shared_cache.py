"""A file cache that all ranks and runs on a host share. Each entry is written once, under a lock."""

from __future__ import annotations

import contextlib
import logging
import os
import tempfile
from collections.abc import Callable
from pathlib import Path

from filelock import FileLock

from moe_fragment.schema import ConfigError

log = logging.getLogger(__name__)


def cache_folder(cache_dir: str | None) -> Path:
    """Create the cache directory and return its path.

    `cache_dir` defaults to `moe_fragment` under `$XDG_CACHE_HOME` or `~/.cache`.

    Raises:
        ConfigError: the directory is not writable.
    """
    cache = Path(cache_dir or Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache", "moe_fragment"))
    try:
        cache = cache.expanduser()
        cache.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=cache):
            pass
    except (OSError, RuntimeError) as error:  # RuntimeError: the user has no home directory.
        reason = getattr(error, "strerror", None) or error
        raise ConfigError(
            f"data.cache_dir: {cache} cannot be written ({reason}); choose a writable directory"
        ) from None
    return cache


def file_state(path: Path) -> tuple[str, int, int, int]:
    """Return a file's absolute path, size and timestamps, for the key of a cache entry that depends on the file."""
    stat = path.stat()
    # The ctime cannot be set, so it reveals a replaced file even if the mtime was preserved.
    return str(path.absolute()), stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns


def get_or_create[T](
    path: Path, make: Callable[[Path], None], read: Callable[[Path], T], *, wait: bool = True
) -> T:
    """Return `read(path)`, first creating the file atomically with `make` while other processes wait.

    A file for which `read` raises `ValueError` or `EOFError` is treated as damaged and rebuilt. With `wait=False`,
    `filelock.Timeout` is raised if another process is creating the file.
    """
    if path.exists():
        with contextlib.suppress(ValueError, EOFError):
            return read(path)
    with FileLock(f"{path}.lock", blocking=wait):
        if path.exists():
            try:
                return read(path)
            except (ValueError, EOFError) as error:
                log.warning("%s: damaged cache file, rebuilding it (%s)", path, error)
        write_atomically(path, path.with_suffix(".partial"), make)
    return read(path)


def write_atomically(path: Path, temporary: Path, make: Callable[[Path], object]) -> None:
    """Call `make(temporary)`, flush that file to disk, and rename it to `path`."""
    try:
        make(temporary)
        with temporary.open("rb") as file:
            os.fsync(file.fileno())  # Otherwise a power failure could leave a file of zeros.
        os.replace(temporary, path)
    finally:
        temporary.unlink(missing_ok=True)
