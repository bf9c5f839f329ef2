"""What only shows when the diagnoses of several hosts lie side by side: versions that differ, clocks that are apart."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Any

from moe_fragment.doctor.finding import Finding, error, warning
from moe_fragment.units import format_duration

_CLOCKS_S = 2.0
"""How far apart clocks may seem: an answer takes a moment from the host to whoever reads it."""


def compare(answers: Sequence[Mapping[str, Any]], heard_at_s: Sequence[float]) -> list[Finding]:
    """Problems between hosts.

    Args:
        answers: what `moe-fragment doctor --json` printed on each.
        heard_at_s: `time.time()` of the reader when each answer had come; hosts are compared by how far they are ahead
            of that.
    """
    found = []
    for one, other in pairwise(answers):
        for package, version in one["facts"]["versions"].items():
            theirs = other["facts"]["versions"].get(package)
            if _release(theirs) != _release(version):
                found.append(
                    error(
                        f"{one['host']} has {package} {version}, {other['host']} has {theirs}; they refuse each other",
                        f"install the same {package} on all hosts",
                    )
                )
    ahead_s = [answer["time_s"] - heard_s for answer, heard_s in zip(answers, heard_at_s, strict=True)]
    if answers and max(ahead_s) - min(ahead_s) > _CLOCKS_S:
        first, last = (answers[ahead_s.index(end)]["host"] for end in (max(ahead_s), min(ahead_s)))
        found.append(
            warning(
                f"the clock of {first} is {format_duration(max(ahead_s) - min(ahead_s))} ahead of that of {last}",
                "have both set by NTP: timedatectl set-ntp true",
            )
        )
    return found


def _release(version: str | None) -> str | None:
    """Without what tells builds for other devices apart, as clusters compare them too."""
    return version and version.partition("+")[0]
