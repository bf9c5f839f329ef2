"""Gives the reports and the live view the health that `status` shows."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from moe_fragment.status.fleet import describe_source
from moe_fragment.status.sources import DirectorySource

if TYPE_CHECKING:
    from moe_fragment.observe.runlog import RunLog

_KEYS = (
    "state",
    "step",
    "evaluation",
    "sources",
    "experts",
    "mfu",
    "step_time",
    "compiling",
    "time_left_s",
    "cost_left",
    "backups",
)


def read_health(log: RunLog) -> dict[str, Any]:
    """Return the part of `fleet_status` that describes a run's health. Only the ends of the logs are read.

    Raises:
        ValueError: the run cannot be read.
    """
    status = describe_source(DirectorySource(*log.paths))
    return {key: status[key] for key in _KEYS}


def summary_with_health(log: RunLog) -> dict[str, Any]:
    """Return `log.summary()` with the further key `health`. If that cannot be read, it is None, with a warning."""
    summary = log.summary()
    try:
        summary["health"] = read_health(log)
    except ValueError as error:
        summary["health"] = None
        summary["warnings"] = [*summary["warnings"], f"The run's health is unknown: {error}"]
    return summary
