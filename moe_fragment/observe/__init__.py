"""The run log: writing and reading the metrics and events that each cluster records during training.

Most names are imported lazily, so that a long-lived launcher does not have to load pandas.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from moe_fragment.observe.report import print_report, render, report  # eager: shadows its module's name

if TYPE_CHECKING:
    from moe_fragment.observe.layout import (
        CHANNELS,
        SCALARS,
        STEP_DISCARDED,
        STEP_SKIPPED,
        SYNC_FAILED,
        SYNC_POISONED,
        SYNC_REFUSED,
        RunLogError,
    )
    from moe_fragment.observe.runlog import RunLog
    from moe_fragment.observe.writer import RunWriter

__all__ = [
    "CHANNELS",
    "SCALARS",
    "STEP_DISCARDED",
    "STEP_SKIPPED",
    "SYNC_FAILED",
    "SYNC_POISONED",
    "SYNC_REFUSED",
    "RunLog",
    "RunLogError",
    "RunWriter",
    "print_report",
    "render",
    "report",
]
_MODULES = {"RunLog": "runlog", "RunWriter": "writer"}
"""The defining module of each lazily imported name that is not in `layout`."""


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.{_MODULES.get(name, 'layout')}"), name)
