"""What a check has found, as plain data that programs can merge from many hosts."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

Severity = Literal["error", "warning", "unknown"]
MORE_TIME = "run doctor again with a longer --within"


@dataclass(frozen=True, kw_only=True)
class Finding:
    """A problem, and what to do about it."""

    severity: Severity
    """`error`: the recipe cannot run here; `warning`: it can, but not as it should; `unknown`: nobody can tell."""
    sentence: str
    """What is wrong."""
    cure: str
    """What to do."""
    check: str = ""
    """Name of the check."""
    host: str = ""
    """Name of the host that it was found on."""
    skipped: bool = False
    """Whether a required check did not complete, so that the host is not verified."""


def error(sentence: str, cure: str) -> Finding:
    """The recipe cannot run here."""
    return Finding(severity="error", sentence=sentence, cure=cure)


def warning(sentence: str, cure: str) -> Finding:
    """It can run, but not as it should."""
    return Finding(severity="warning", sentence=sentence, cure=cure)


def skipped(sentence: str, cure: str) -> Finding:
    """Report a required check that did not complete; the diagnosis then does not pass."""
    return Finding(severity="unknown", sentence=sentence, cure=cure, skipped=True)


def unknown(sentence: str, cure: str) -> Finding:
    """The check cannot tell, which is no error."""
    return Finding(severity="unknown", sentence=sentence, cure=cure)
