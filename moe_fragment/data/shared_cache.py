"""A folder of files that are made once and read by every rank and run of a machine."""

from __future__ import annotations

import contextlib
import logging
import os
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from filelock import FileLock

from moe_fragment.schema import ConfigError

log = logging.getLogger(__name__)
T = TypeVar("T")


def cache_folder(cache_dir: str | None) -> Path:
    """The folder called `cache_dir`, or the user's, made if it is not there.

    Raises:
        ConfigError: it cannot be written.
    """
    cache = Path(cache_dir or Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache", "moe_fragment"))
    try:
        cache = cache.expanduser()
        cache.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=cache):
            pass
    except (OSError, RuntimeError) as error:  # the latter is a user without a home
        reason = getattr(error, "strerror", None) or error
        raise ConfigError(
            f"data.cache_dir: {cache} cannot be written ({reason}); name a folder that can"
        ) from None
    return cache


def made_once(path: Path, make: Callable[[Path], None], read: Callable[[Path], T]) -> T:
    """What `read` finds in `path`, written by `make` if it is not there: whole or not at all, while others who want it
    wait. Where `read` raises a ValueError or EOFError, it is written anew.
    """
    if path.exists():
        with contextlib.suppress(ValueError, EOFError):
            return read(path)
    with FileLock(f"{path}.lock"):
        if path.exists():
            try:
                return read(path)
            except (ValueError, EOFError) as error:
                log.warning("%s: damaged, and written anew (%s)", path, error)
        partial = path.with_suffix(".partial")
        try:
            make(partial)
            with partial.open("rb") as file:
                os.fsync(file.fileno())  # after a power cut there would be a file of zeros
            os.replace(partial, path)
        finally:
            partial.unlink(missing_ok=True)
    return read(path)
