"""The registry of checks, which are discovered automatically in the modules of `checks`."""

from __future__ import annotations

from collections.abc import Callable, Iterable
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


REGISTRY: list[Check] = []


def check(*, quick: bool = False) -> Callable[[CheckFunction], CheckFunction]:
    """Return a decorator that registers a function as a `doctor` check under the function's name.

    A `quick` check also runs before every launch, so it must take only milliseconds.
    """

    def add(run: CheckFunction) -> CheckFunction:
        REGISTRY.append(Check(getattr(run, "__name__", "").replace("_", " "), run, quick))
        return run

    return add
