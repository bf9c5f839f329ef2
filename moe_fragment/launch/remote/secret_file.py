"""The fleet's secret for processes on other hosts, whose command lines and schedulers everybody can read."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from moe_fragment.coordination import SECRET, SECRET_FILE


@contextlib.contextmanager
def secret_in_file(directory: Path) -> Iterator[None]:
    """Inside, the environment names a file with the secret, in a directory that these hosts share.

    Raises:
        OSError: it cannot be written.
    """
    secret = os.environ.pop(SECRET, "")
    if os.environ.get(SECRET_FILE) or not secret:
        yield
        return
    path = (directory / ".secret").absolute()
    path.unlink(missing_ok=True)
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
        file.write(secret)
    os.environ[SECRET_FILE] = str(path)
    try:
        yield
    finally:
        path.unlink(missing_ok=True)
        os.environ[SECRET] = secret
        del os.environ[SECRET_FILE]
