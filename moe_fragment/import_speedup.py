"""Speed up importing torch and other large libraries."""

from __future__ import annotations

import gc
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
