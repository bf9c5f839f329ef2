"""The checks: functions of the modules in `checks`, which are found by themselves."""

from __future__ import annotations

import functools
import importlib
import pkgutil
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass

from moe_fragment.doctor.context import Subject
from moe_fragment.doctor.finding import Finding

Look = Callable[[Subject], Iterable[Finding]]


@dataclass(frozen=True)
class Check:
    """One thing to look at."""

    name: str
    look: Look
    quick: bool
    """Whether it takes milliseconds, imports nothing large and waits for no other host: a launch has time for it."""


_FOUND: list[Check] = []


def check(*, quick: bool = False) -> Callable[[Look], Look]:
    """Makes a check of a function, which is named after it."""

    def add(look: Look) -> Look:
        _FOUND.append(Check(getattr(look, "__name__", "").replace("_", " "), look, quick))
        return look

    return add


@functools.cache
def all_checks() -> tuple[Check, ...]:
    """Every check there is, module by module in alphabetical order."""
    from moe_fragment.doctor import checks

    for module in pkgutil.iter_modules(checks.__path__):
        importlib.import_module(f"{checks.__name__}.{module.name}")
    return tuple(_FOUND)


def quick_checks() -> Iterator[Check]:
    """Those that a launch has time for."""
    return (each for each in all_checks() if each.quick)
