"""Pass the fleet secret to other hosts in a file, because command lines and scheduler records are public."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from moe_fragment.coordination import SECRET, SECRET_FILE


@contextlib.contextmanager
def secret_in_file(directory: Path) -> Iterator[None]:
    """Move the secret from the environment to a private file in a shared directory for the duration of the block."""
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
