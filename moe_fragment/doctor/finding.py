"""The result of a check, as plain data that can be merged across hosts."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

Severity = Literal["error", "warning", "unknown"]
MORE_TIME = "run doctor again with a longer --timeout"


@dataclass(frozen=True, kw_only=True)
class Finding:
    """A problem that a check found, with a suggested fix."""

    severity: Severity
    """`error`: the run cannot work here. `warning`: it works but is degraded. `unknown`: the check was inconclusive."""
    sentence: str
    """Description of the problem. Also available as `message`."""
    cure: str
    """The suggested fix. Also available as `fix`."""
    check: str = ""
    """Name of the check that found the problem."""
    host: str = ""
    """Name of the host on which the problem was found."""
    skipped: bool = False
    """Whether a required check did not complete, so that the host is not verified."""

    @property
    def message(self) -> str:
        """Description of the problem."""
        return self.sentence

    @property
    def fix(self) -> str:
        """The suggested fix for the problem."""
        return self.cure


def error(message: str, fix: str) -> Finding:
    """Report a problem that prevents the run from working on this host."""
    return Finding(severity="error", sentence=message, cure=fix)


def warning(message: str, fix: str) -> Finding:
    """Report a problem that degrades the run but does not prevent it."""
    return Finding(severity="warning", sentence=message, cure=fix)


def skipped(message: str, fix: str) -> Finding:
    """Report that a required check did not complete.

    This prevents `moe-fragment doctor` from reporting success.
    """
    return Finding(severity="unknown", sentence=message, cure=fix, skipped=True)


def unknown(message: str, fix: str) -> Finding:
    """Report an inconclusive check, which does not count as an error."""
    return Finding(severity="unknown", sentence=message, cure=fix)
