"""Converts a ballot, the data that a cluster sends with a vote, to and from a list of numbers.

A ballot is a number, None, a list or tuple of ballots, or a dataclass whose fields are ballots. The ballots of one vote
must have the same structure on all clusters, so only the numbers are sent. They travel as fp64.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import fields, is_dataclass
from functools import cache
from typing import Any, get_type_hints


def flatten(ballot: Any) -> list[float]:
    """Return the numbers in `ballot`, in the order of its fields."""
    if is_dataclass(ballot):
        ballot = [getattr(ballot, field.name) for field in fields(ballot)]
    if isinstance(ballot, list | tuple):
        return [number for part in ballot for number in flatten(part)]
    return [] if ballot is None else [float(ballot)]


def unflatten[B](numbers: Iterable[float], like: B) -> B:
    """Rebuild another cluster's ballot from the result of `flatten`, with the structure of the ballot `like`.

    A field that is annotated as `int`, `bool` or an `IntEnum` gets that type. All other numbers are floats.
    """
    return _rebuild(iter(numbers), like, float)


def _rebuild(numbers: Iterator[float], like: Any, number_type: type) -> Any:
    if is_dataclass(like):
        ballot_type: type = type(like)
        types = _number_types(ballot_type)
        return ballot_type(**{name: _rebuild(numbers, getattr(like, name), types[name]) for name in types})
    if isinstance(like, list | tuple):
        return [_rebuild(numbers, part, float) for part in like]
    return None if like is None else number_type(next(numbers))


@cache
def _number_types(ballot_type: Any) -> dict[str, type]:
    hints = get_type_hints(ballot_type)
    return {
        name: hint if isinstance(hint, type) and issubclass(hint, int) else float
        for name, hint in hints.items()
    }
