"""The doctor's checks, one module per topic. Functions decorated with `check` are discovered automatically."""

from __future__ import annotations

import functools
import importlib
import pkgutil
from collections.abc import Iterator

from moe_fragment.doctor.registry import REGISTRY, Check


@functools.cache
def all_checks() -> tuple[Check, ...]:
    """Import the check modules in alphabetical order and return all registered checks."""
    for module in pkgutil.iter_modules(__path__):
        importlib.import_module(f"{__name__}.{module.name}")
    return tuple(REGISTRY)


def quick_checks() -> Iterator[Check]:
    """Return the checks that are fast enough to run before every launch."""
    return (entry for entry in all_checks() if entry.quick)
