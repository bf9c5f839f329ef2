"""Faster imports of torch and its like, for commands that wait for them."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def heavy_imports() -> Iterator[None]:
    """Keeps Python's garbage collector away from what is imported inside, now and for the rest of the process.

    Modules are no garbage. Yet it walks through all of them again and again while they are imported, in every later
    collection, and at the end, which takes a launch seconds.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
