"""Keeps the secret of each run that this user has submitted, so that later commands can read the run's bucket."""

from __future__ import annotations

import hashlib
import os
import re
import tempfile
from pathlib import Path

from moe_fragment.schema import ConfigError


def config_directory() -> Path:
    """Return this package's directory in the user's configuration. Unlike a cache, it must not be deleted."""
    parent = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    return Path(parent, "moe-fragment")


def secret_path(address: str) -> Path:
    """Return the file for the secret of the run at `address`."""
    address = os.path.expanduser(address.removeprefix("file://")).replace("s3a://", "s3://").rstrip("/")
    digest = hashlib.blake2b(os.fsencode(address), digest_size=6).hexdigest()
    name = re.sub(r"[^\w.-]", "_", address.rpartition("/")[2], flags=re.ASCII)
    return config_directory() / "secrets" / f"{name[:64]}-{digest}"


def saved_secret(address: str) -> str:
    """Return the saved secret of the run at `address`, or "" if there is none.

    Raises:
        ConfigError: the secret's file is damaged.
    """
    path = secret_path(address)
    if not os.path.exists(path):
        return ""
    secret = path.read_text(encoding="utf-8", errors="surrogateescape").strip()
    if not secret or "\0" in secret:
        raise ConfigError(f"{path}, the secret of {address}, is damaged; restore it from a backup")
    return secret


def save_secret(address: str, secret: str) -> None:
    """Save the secret durably, in a file that only this user can read."""
    path = secret_path(address)
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with tempfile.NamedTemporaryFile(dir=path.parent, delete=False) as file:
        file.write(f"{secret}\n".encode(errors="surrogateescape"))
        file.flush()
        os.fsync(file.fileno())
    os.replace(file.name, path)
