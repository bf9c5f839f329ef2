"""Map paths on the submitting machine to the paths of their uploaded copies, and back."""

from __future__ import annotations

import glob
import os
from pathlib import Path

_ROOT = ".uploaded"
"""Mirrors the submitting machine's root in a job's working directory. It is hidden from the user's relative globs."""


def is_in_working_directory(path: str) -> bool:
    """Return whether `path` leads to the same file in a copy of the working directory."""
    return not os.path.isabs(os.path.expanduser(path)) and Path(os.path.normpath(path)).parts[:1] != ("..",)


def uploaded_path(path: str) -> str:
    """Return the path or glob at which a job finds the copy of `path`, relative to its working directory."""
    if not os.path.isabs(path) and ".." not in Path(path).parts:
        return path
    start = os.getcwd() if os.path.exists(path) else glob.escape(os.getcwd())
    return f"./{_ROOT}{os.path.normpath(os.path.join(start, path))}"


def original_path(path: str) -> str:
    """Return the file from which a job's `path` was uploaded, or `path` itself if it exists or was not uploaded."""
    _, marker, original = path.partition(f"/{_ROOT}/")
    return f"/{original}" if marker and not os.path.exists(path) else path
