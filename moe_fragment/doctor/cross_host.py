"""Compare the doctor reports of several hosts to find version mismatches and clock skew."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Any

from moe_fragment.coordination.versions import compared_version
from moe_fragment.doctor.finding import Finding, error, warning
from moe_fragment.units import format_duration

_MAX_CLOCK_SKEW_S = 2.0
"""Tolerated clock skew, which includes the time that a report takes to reach its reader."""


def compare(answers: Sequence[Mapping[str, Any]], heard_at_s: Sequence[float]) -> list[Finding]:
    """Find package version mismatches and clock skew between hosts.

    Args:
        answers: the output of `moe-fragment doctor --json` on each host.
        heard_at_s: the caller's `time.time()` on receiving each report, used as the reference for that host's clock.
    """
    findings = []
    for first_report, second_report in pairwise(answers):
        for package, version in first_report["facts"]["versions"].items():
            other_version = second_report["facts"]["versions"].get(package)
            if _compared(package, other_version) != _compared(package, version):
                findings.append(
                    error(
                        f"{first_report['host']} has {package} {version}, {second_report['host']} has "
                        f"{other_version}; they cannot join the same fleet",
                        f"install the same {package} on all hosts",
                    )
                )
    ahead_s = [answer["time_s"] - heard_s for answer, heard_s in zip(answers, heard_at_s, strict=True)]
    if answers and max(ahead_s) - min(ahead_s) > _MAX_CLOCK_SKEW_S:
        first, last = (answers[ahead_s.index(end)]["host"] for end in (max(ahead_s), min(ahead_s)))
        findings.append(
            warning(
                f"the clock of {first} is {format_duration(max(ahead_s) - min(ahead_s))} ahead of that of {last}",
                "synchronize both clocks with NTP: timedatectl set-ntp true",
            )
        )
    return findings


def _compared(package: str, version: str | None) -> str | None:
    return version and compared_version(package, version)
