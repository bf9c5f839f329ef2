"""Select how `multiprocessing` starts the child processes of a rank or a command."""

from __future__ import annotations

import multiprocessing


def default_to_fork() -> None:
    """Make `fork` the default start method. The process can still call `set_start_method`.

    With Python's default, `forkserver`, each `DataLoader` worker would run a training script again unless it has a
    `__main__` guard. A rank would also warn at every exit that tqdm's lock has leaked, because it skips the
    interpreter's shutdown.
    """
    context = multiprocessing.context._default_context  # `set_start_method` may be called only once
    context._default_context = multiprocessing.get_context("fork")  # type: ignore[attr-defined]
