"""Speed up importing torch and other large libraries."""

from __future__ import annotations

import atexit
import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def heavy_imports() -> Iterator[None]:
    """Exclude everything imported inside the block from garbage collection for the rest of the process.

    Otherwise the collector scans the modules repeatedly during import, in every later collection and at exit, which
    costs seconds.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


@atexit.register
def _release_triton() -> None:
    """Let the final collection free Triton's objects, which its bindings would otherwise list as leaks on stderr."""
    if "triton" in sys.modules:
        gc.unfreeze()
