"""Exports a simulation in the Chrome trace format, which Perfetto (ui.perfetto.dev) opens.

Each cluster is a process, with a thread per pipeline stage and per outgoing link queue.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

_LINKS = 100
"""First thread ID for links. Lower IDs are pipeline stages."""


class Trace:
    """Records a timeline of simulated computation and communication, for display in a trace viewer.

    `names` lists the names of the clusters.
    """

    def __init__(self, names: Sequence[str]) -> None:
        self.events: list[dict[str, Any]] = []
        self._names = list(names)
        for site, name in enumerate(names):
            self._meta(site, "process_name", name)
            for target, other in enumerate(names):
                if target != site:
                    self._meta(site, "thread_name", f"to {other}", thread=_LINKS + 2 * target)
                    self._meta(site, "thread_name", f"to {other}, overlapped", thread=_LINKS + 2 * target + 1)
        self._stages: set[int] = set()

    def _meta(self, site: int, kind: str, name: str, thread: int = 0) -> None:
        self.events.append({"ph": "M", "name": kind, "pid": site, "tid": thread, "args": {"name": name}})

    def work(self, name: str, stage: int, starts: np.ndarray, ends: np.ndarray) -> None:
        """Record an interval of work on pipeline stage `stage` of every cluster.

        `starts` and `ends` hold one time per cluster, in seconds.
        """
        if stage not in self._stages:
            self._stages.add(stage)
            for site in range(len(self._names)):
                self._meta(site, "thread_name", f"stage {stage}", thread=stage)
        for site, (start, end) in enumerate(zip(starts, ends, strict=True)):
            if end > start:
                self._span(name, site, stage, start, end)

    def message(
        self,
        name: str,
        link: tuple[int, int],
        start: float,
        end: float,
        latency: float,
        *,
        size: float,
        side: bool,
    ) -> None:
        """Record a message that occupies `link` from `start` to `end` and arrives `latency` seconds later.

        `size` is in bytes. `side` marks a background transfer, which is drawn on its own track.
        """
        source, target = map(int, link)
        details = {"bytes": int(size), "arrives_us_later": round(1e6 * float(latency))}
        self._span(name, source, _LINKS + 2 * target + side, start, end, **details)

    def _span(self, name: str, site: int, thread: int, start: float, end: float, **details: int) -> None:
        # Round the endpoints, not the duration, so that a nested span never outlasts its parent.
        begins, ends = round(1e6 * float(start), 3), round(1e6 * float(end), 3)
        times = {"ts": begins, "dur": round(ends - begins, 3)}
        self.events.append({"ph": "X", "name": name, "pid": site, "tid": thread, **times, "args": details})

    def write(self, path: str | Path) -> None:
        """Write the trace to `path` as Chrome trace JSON.

        Events are sorted by start time. Among events that start together, the longest comes first, so that trace
        viewers draw the shorter events inside it.
        """
        events = sorted(self.events, key=lambda event: (event.get("ts", -1.0), -event.get("dur", 0.0)))
        Path(path).write_text(json.dumps({"traceEvents": events, "displayTimeUnit": "ms"}))
