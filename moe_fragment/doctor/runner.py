"""Run checks concurrently, one thread each, under a common time limit."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Iterable
from concurrent.futures import wait
from dataclasses import replace
from functools import partial

from moe_fragment.doctor.background import run_in_thread
from moe_fragment.doctor.context import CheckContext
from moe_fragment.doctor.finding import MORE_TIME, Finding, skipped
from moe_fragment.doctor.registry import Check
from moe_fragment.units import format_duration

_ORDER = ("error", "warning", "unknown")
_PROGRESS_S = 10.0


def run_checks(
    context: CheckContext,
    checks: Iterable[Check],
    limit_s: float,
    progress: Callable[[str], None] | None = None,
) -> list[Finding]:
    """Run the checks and return their findings, most severe first.

    A check that exceeds `limit_s` is reported as skipped, and its thread is abandoned. `progress` is called
    periodically with a message that names the unfinished checks.
    """
    host, until_s = socket.gethostname(), time.monotonic() + limit_s

    def run(check: Check) -> list[Finding]:
        return list(check.run(context))

    futures = {check.name: run_in_thread(partial(run, check)) for check in checks}
    while (left_s := until_s - time.monotonic()) > 0:
        pending = wait(futures.values(), min(left_s, _PROGRESS_S)).not_done
        if not pending:
            break
        if progress is not None and left_s > _PROGRESS_S:
            progress(f"still checking: {', '.join(name for name in futures if futures[name] in pending)}")
    all_findings = []
    for name, future in futures.items():
        if not future.done():
            findings = [skipped(f"no answer within {format_duration(limit_s)}", MORE_TIME)]
        elif (error := future.exception()) is not None:
            message = f"this check failed: {type(error).__name__}: {error}"
            findings = [skipped(message, "remove the cause and run doctor again")]
        else:
            findings = future.result()
        all_findings += [replace(finding, check=name, host=host) for finding in findings]
    return by_severity(all_findings)


def by_severity(findings: Iterable[Finding]) -> list[Finding]:
    """Sort findings with the most severe first."""
    return sorted(findings, key=lambda finding: _ORDER.index(finding.severity))
