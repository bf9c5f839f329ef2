"""Temporary replacement of attributes, for the places where the Trainer and TRL offer no hook."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

_ABSENT = object()


@contextmanager
def replaced(owner: Any, name: str, replacement: Any) -> Iterator[None]:
    """Replace an attribute or method of one object for the duration of the context."""
    attributes = vars(owner)
    original = attributes.get(name, _ABSENT)
    attributes[name] = replacement
    try:
        yield
    finally:
        if original is _ABSENT:
            del attributes[name]
        else:
            attributes[name] = original
