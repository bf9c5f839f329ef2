"""Summarizes a Chrome trace of the PyTorch profiler: how busy the device was, and with what."""

from __future__ import annotations

import gzip
import json
import math
import sys
import zlib
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from moe_fragment.tracing.messages import TraceError
from moe_fragment.units import from_microseconds

_DEVICE_CATEGORIES = ("kernel", "gpu_memcpy", "gpu_memset")
_OPERATOR = "cpu_op"
_RANGE = "user_annotation"
_COMPILED_GRAPH = "## Call CompiledFxGraph"
_CATEGORIES = {*_DEVICE_CATEGORIES, _OPERATOR, _RANGE}
_TOP = 10


class _Event(NamedTuple):
    category: str
    name: str
    thread: int | str
    start_s: float
    duration_s: float

    @property
    def end_s(self) -> float:
        return self.start_s + self.duration_s


@dataclass(frozen=True)
class Total:
    """The calls of one kernel or operator."""

    name: str
    calls: int
    seconds: float


@dataclass(frozen=True)
class TraceSummary:
    """The work in a trace. If the trace has no kernels, the figures describe the host's operators."""

    duration_s: float
    has_kernels: bool
    calls: int
    busy_s: float
    """The time in which any kernel or copy ran, except those of NCCL. For operators, the sum of their self times."""
    communication_s: float
    """The time in which only NCCL kernels ran. They also run while they wait for other ranks."""
    top: list[Total]
    """The kernels or operators that took longest."""


def summarize_trace(path: Path) -> TraceSummary:
    """Read and summarize a gzipped trace. Raise `TraceError` if it is damaged or empty."""
    events = _read_events(path)
    duration_s = max((event.end_s for event in events), default=0.0)
    duration_s -= min((event.start_s for event in events), default=0.0)
    if duration_s <= 0:
        raise TraceError(f"{path} holds no operators")
    kernels = [event for event in events if event.category in _DEVICE_CATEGORIES]
    if kernels:
        totals = _totals((kernel.name, kernel.duration_s) for kernel in kernels)
        busy_s = _covered_s(kernel for kernel in kernels if not kernel.name.startswith("nccl"))
        communication_s = _covered_s(kernels) - busy_s
    else:
        totals = _totals(_self_times(events))
        busy_s = sum(total.seconds for total in totals)
        communication_s = 0.0
    calls = sum(total.calls for total in totals)
    return TraceSummary(duration_s, bool(kernels), calls, busy_s, communication_s, totals[:_TOP])


def _read_events(path: Path) -> list[_Event]:
    events = []

    def keep_event(entry: dict[str, Any]) -> None:
        """Drop each object once it is parsed, since a million of them would take gigabytes."""
        if entry.get("ph") == "X" and entry.get("cat") in _CATEGORIES:
            events.append(
                _Event(
                    sys.intern(entry["cat"]),
                    sys.intern(entry["name"]),
                    entry["tid"],
                    from_microseconds(entry["ts"]),
                    from_microseconds(entry["dur"]),
                )
            )

    try:
        with gzip.open(path, "rt", encoding="utf-8", errors="replace") as file:
            json.load(file, object_hook=keep_event, strict=False)
    except (OSError, EOFError, zlib.error, ValueError, KeyError, TypeError) as error:
        raise TraceError(f"{path} cannot be read as a trace ({error})") from None
    return events


def _totals(calls: Iterable[tuple[str, float]]) -> list[Total]:
    """Add up the seconds of equally named calls, and sort the sums from the largest."""
    counts: Counter[str] = Counter()
    seconds: dict[str, float] = defaultdict(float)
    for name, duration_s in calls:
        counts[name] += 1
        seconds[name] += duration_s
    return sorted(
        (Total(name, counts[name], seconds[name]) for name in counts), key=lambda total: -total.seconds
    )


def _covered_s(events: Iterable[_Event]) -> float:
    """Return the time in which at least one event runs. Kernels on different streams overlap."""
    covered_s = 0.0
    reached_s = -math.inf
    for event in sorted(events, key=lambda event: event.start_s):
        covered_s += max(0.0, event.end_s - max(event.start_s, reached_s))
        reached_s = max(reached_s, event.end_s)
    return covered_s


def _self_times(events: Sequence[_Event]) -> Iterator[tuple[str, float]]:
    """Yield each operator's name, and its time outside the operators and ranges that it encloses, such as waits.

    A compiled graph is named after the innermost range around it, which is its region or the phase of the step.
    """
    ordered = sorted(events, key=lambda event: (event.start_s, -event.duration_s))
    self_s = [event.duration_s for event in ordered]
    names = [event.name for event in ordered]
    stacks: dict[int | str, list[int]] = defaultdict(list)
    for index, event in enumerate(ordered):
        stack = stacks[event.thread]
        # The middle of an event is inside its parent however the timestamps were rounded.
        while stack and ordered[stack[-1]].end_s <= event.start_s + event.duration_s / 2:
            stack.pop()
        if stack:
            self_s[stack[-1]] -= event.duration_s
        if event.name.startswith(_COMPILED_GRAPH):
            ranges = (ordered[outer].name for outer in reversed(stack) if ordered[outer].category == _RANGE)
            names[index] = f"compiled kernels of {next(ranges, 'another thread')}"
        stack.append(index)
    for event, name, seconds in zip(ordered, names, self_s, strict=True):
        if event.category == _OPERATOR:
            yield name, max(0.0, seconds)
