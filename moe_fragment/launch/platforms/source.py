"""Pack the package's source for machines that must install it, since it is not on PyPI."""

from __future__ import annotations

import contextlib
import io
import json
import tarfile
from importlib import metadata
from pathlib import Path
from urllib.parse import unquote, urlparse

from moe_fragment.schema import ConfigError
from moe_fragment.shipped import home

SOURCE_FILES = ("pyproject.toml", "setup.py", "constraints.txt", "README.md", "LICENSE", "moe_fragment")
SHIPPED_FILES = ("recipes", "ds_configs")
"""The parts of a checkout that an installation needs, and those that a script may refer to by name."""


def find_checkout(given: Path | None) -> Path:
    """Return the checkout `given`, or else the one that this package runs from or was installed from.

    Raises:
        ConfigError: there is no such checkout.
    """
    candidates = [home(), *_installed_from()] if given is None else [given]
    for path in candidates:
        if all((path / name).exists() for name in (*SOURCE_FILES, *SHIPPED_FILES)):
            return path
    problem = "required, because this installation has none" if given is None else f"{given} is not one"
    raise ConfigError(f"--source: expected a checkout of moe_fragment for the machines to install; {problem}")


def _installed_from() -> list[Path]:
    """Return the local path that pip recorded for the installed package, if any."""
    with contextlib.suppress(metadata.PackageNotFoundError, KeyError, ValueError):
        url = urlparse(
            json.loads(metadata.distribution("moe_fragment").read_text("direct_url.json") or "{}")["url"]
        )
        return [Path(unquote(url.path))] if url.scheme == "file" else []
    return []


def pack_source(checkout: Path) -> bytes:
    """Return a gzipped tar file with the directory `source`, from which pip can install the package."""

    def without_caches(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
        entry.uid = 0  # root in a container may be unable to restore another owner
        entry.gid = 0
        entry.uname = ""
        entry.gname = ""
        return None if entry.name.endswith("/__pycache__") else entry

    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w:gz", compresslevel=1) as tar:
        for name in (*SOURCE_FILES, *SHIPPED_FILES):
            tar.add(checkout / name, f"source/{name}", filter=without_caches)
    return archive.getvalue()
