"""Returns freed memory to the operating system."""

from __future__ import annotations

import ctypes

_MALLOC_TRIM = getattr(ctypes.CDLL(None), "malloc_trim", None)  # glibc only


def trim_heap() -> None:
    """Release unused heap memory with `malloc_trim`.

    Without this call, glibc keeps freed blocks that lie between blocks still in use. A process that allocates buffers
    of varying sizes then grows, although the memory that it uses does not.
    """
    if _MALLOC_TRIM is not None:
        _MALLOC_TRIM(0)
