"""Controls the progress bars that transformers shows while it loads a model."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


@contextmanager
def progress_bar_options(**options: Any) -> Iterator[None]:
    """Temporarily pass `options` to every tqdm bar of transformers."""
    from transformers.utils.logging import set_tqdm_hook

    previous = set_tqdm_hook(lambda factory, args, kwargs: factory(*args, **kwargs | options))
    try:
        yield
    finally:
        set_tqdm_hook(previous)
