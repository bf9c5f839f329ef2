"""The registry of checks, which are discovered automatically in the modules of `checks`."""

from __future__ import annotations

import functools
import importlib
import pkgutil
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass

from moe_fragment.doctor.context import CheckContext
from moe_fragment.doctor.finding import Finding

CheckFunction = Callable[[CheckContext], Iterable[Finding]]


@dataclass(frozen=True)
class Check:
    """A named function that examines the host and yields findings."""

    name: str
    run: CheckFunction
    quick: bool
    """Whether the check runs before every launch. It must take milliseconds, without large imports or remote calls."""


_REGISTRY: list[Check] = []


def check(*, quick: bool = False) -> Callable[[CheckFunction], CheckFunction]:
    """Return a decorator that registers a function as a check under the function's name."""

    def add(run: CheckFunction) -> CheckFunction:
        _REGISTRY.append(Check(getattr(run, "__name__", "").replace("_", " "), run, quick))
        return run

    return add


@functools.cache
def all_checks() -> tuple[Check, ...]:
    """Import the check modules in alphabetical order and return all registered checks."""
    from moe_fragment.doctor import checks

    for module in pkgutil.iter_modules(checks.__path__):
        importlib.import_module(f"{checks.__name__}.{module.name}")
    return tuple(_REGISTRY)


def quick_checks() -> Iterator[Check]:
    """Return the checks that are fast enough to run before every launch."""
    return (entry for entry in all_checks() if entry.quick)
