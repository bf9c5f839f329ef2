"""Runs checks side by side, each in a thread of its own, until all have ended or time is up."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Iterable
from concurrent.futures import wait
from dataclasses import replace
from functools import partial

from moe_fragment.doctor.background import begin
from moe_fragment.doctor.context import Subject
from moe_fragment.doctor.finding import MORE_TIME, Finding, skipped
from moe_fragment.doctor.registry import Check
from moe_fragment.units import format_duration

_ORDER = ("error", "warning", "unknown")
_PROGRESS_S = 10.0


def examine(
    subject: Subject, checks: Iterable[Check], limit_s: float, progress: Callable[[str], None] | None = None
) -> list[Finding]:
    """Everything that is wrong, the worst first.

    A check that takes too long is left behind: its thread ends with the process.

    Args:
        subject: what is looked at.
        checks: by whom.
        limit_s: how long that may take.
        progress: called periodically with a message that names the unfinished checks.
    """
    host, until_s = socket.gethostname(), time.monotonic() + limit_s

    def look(check: Check) -> list[Finding]:
        return list(check.look(subject))

    outcomes = {check.name: begin(partial(look, check)) for check in checks}
    while (left_s := until_s - time.monotonic()) > 0:
        pending = wait(outcomes.values(), min(left_s, _PROGRESS_S)).not_done
        if not pending:
            break
        if progress is not None and left_s > _PROGRESS_S:
            progress(f"still checking: {', '.join(name for name in outcomes if outcomes[name] in pending)}")
    every = []
    for name, outcome in outcomes.items():
        if not outcome.done():
            found = [skipped(f"no answer within {format_duration(limit_s)}", MORE_TIME)]
        elif (error := outcome.exception()) is not None:
            failed = f"this check failed: {type(error).__name__}: {error}"
            found = [skipped(failed, "remove the cause and run doctor again")]
        else:
            found = outcome.result()
        every += [replace(finding, check=name, host=host) for finding in found]
    return by_severity(every)


def by_severity(findings: Iterable[Finding]) -> list[Finding]:
    """The worst first."""
    return sorted(findings, key=lambda finding: _ORDER.index(finding.severity))
