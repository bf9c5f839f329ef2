"""Reads one cluster's recent steps, events and checkpoints from its run directory."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

from moe_fragment.catalog.disk import read_identity
from moe_fragment.catalog.identity import Identity
from moe_fragment.catalog.pieces import Kind, Listing, Piece
from moe_fragment.observe.follow import input_tokens, read_tail
from moe_fragment.observe.layout import (
    ABSENT,
    COMPILING,
    EVALUATIONS_FILE,
    EVENTS_FILE,
    GONE,
    METRICS_FILE,
    UNHEALTHY_CHECKPOINT,
    UNTRAINED,
    WAITING,
)
from moe_fragment.observe.slowed_steps import slowed_steps
from moe_fragment.run_directory import final_path

TAIL_BYTES = 1 << 18
"""Read from the end of each log. This covers about 200 steps, over which speeds are averaged."""
_SHORTEST_S, _LARGEST = 1e-9, 1e18
_NUMBERS = ("time", "step", "resume_step", "tokens", "input_tokens", "loss", "step_s")
Row = dict[str, Any]


class _Interval(NamedTuple):
    """A step's input tokens, and the time since the step before."""

    step: int
    tokens: float
    seconds: float


class ClusterTail:
    """The end of a cluster's logs. Steps that a resume has rolled back are left out."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.events = [row for row in _read(directory, EVENTS_FILE) if "resume_step" not in row]
        self.rows: dict[int, Row] = {}
        """The metrics of the latest steps, by step."""
        self.step = 0
        self.resumed_step = 0
        """The step from which the cluster last resumed, if that was recent."""
        self.gaps_s: dict[int, float] = {}
        """The time between each recent step and the one before, by step."""
        self._intervals: list[_Interval] = []
        self.slowed: list[range] = []
        """The steps that `leave_out_slowed_steps` has excluded from the speeds."""
        pauses = [event["time"] for event in self.events if event.get("kind") == WAITING]
        previous: Row | None = None
        for row in _read(directory, METRICS_FILE):
            if "resume_step" in row:
                self.step, previous = row["resume_step"], None
                self.resumed_step = self.step
                self.gaps_s = {}
                self.rows = {step: kept for step, kept in self.rows.items() if step <= self.step}
                continue
            if previous is not None and not any(previous["time"] <= at <= row["time"] for at in pauses):
                self._intervals.append(
                    _Interval(row["step"], input_tokens(row), row["time"] - previous["time"])
                )
                self.gaps_s[row["step"]] = max(
                    0.0, row["time"] - previous["time"] - (row.get("step_s") or 0.0)
                )
            self.step, previous = row["step"], row
            self.rows[self.step] = row
        self.last: Row = self.rows[max(self.rows)] if self.rows else {}
        if not self._intervals and self.last.get("step_s"):
            self._intervals = [_Interval(self.last["step"], input_tokens(self.last), self.last["step_s"])]

    def is_slowed(self, step: int) -> bool:
        """Return whether any cluster was compiling or tracing in `step`."""
        return any(step in steps for steps in self.slowed)

    @property
    def _typical_intervals(self) -> list[_Interval]:
        return [
            interval for interval in self._intervals if not self.is_slowed(interval.step)
        ] or self._intervals

    @property
    def is_compiling(self) -> bool:
        """Whether the cluster's next step is one in which it compiles."""
        return any(
            self.step + 1 in slowed_steps(COMPILING, int(event["step"]), None)
            for event in self.events
            if event.get("kind") == COMPILING
        )

    @property
    def step_s(self) -> float | None:
        """The mean wall-clock time of recent steps, including evaluations and saves."""
        intervals = self._typical_intervals
        total_s = sum(interval.seconds for interval in intervals)
        return total_s / len(intervals) if total_s > _SHORTEST_S else None

    @property
    def tokens_per_s(self) -> float | None:
        """The cluster's recent throughput."""
        step_s = self.step_s
        return step_s and fmean(interval.tokens for interval in self._typical_intervals) / step_s

    @property
    def active_at(self) -> float:
        """Unix time of the latest step or event, or 0."""
        return float(max(row["time"] for row in ({"time": 0, **self.last}, *self.events[-1:])))

    @property
    def has_stopped(self) -> bool:
        """Whether the log says that the cluster has stopped since its last start."""
        kinds = [
            event["kind"] for event in self.events if event.get("kind") in ("stopped", "left", "resumed")
        ]
        return kinds[-1:] in (["stopped"], ["left"])

    def absent(self) -> set[str]:
        """Return the other clusters that this cluster was training without at its last step or event."""
        names = set(map(str, self.last.get(ABSENT) or ()))
        for event in self.events:
            if event["time"] > self.last.get("time", 0):
                if event.get("kind") == GONE and isinstance(fields := event.get("fields"), dict):
                    names.add(str(fields.get("cluster")))
                elif event.get("kind") in ("resumed", "joined"):
                    names = set()
        return names

    def evaluations(self) -> dict[int, Row]:
        """Return the evaluations by step."""
        rows: dict[int, Row] = {}
        for row in _read(self.directory, EVALUATIONS_FILE):
            if "resume_step" in row:
                rows = {step: kept for step, kept in rows.items() if step <= row["resume_step"]}
            else:
                rows[row["step"]] = row
        return {step: row for step, row in rows.items() if step <= self.step}

    def untrained(self) -> Row | None:
        """Return the event that counts the planned samples which the finished run has not trained on, if any."""
        events = (event for event in reversed(self.events) if event.get("kind") == UNTRAINED)
        return next((event for event in events if event["step"] == self.step), None)

    def logged_listing(self, clusters: Sequence[str]) -> Listing:
        """List the last two checkpoints that the cluster has logged, for a copy of logs that came without a listing."""
        name = self.directory.name
        pieces: list[Piece] = []
        for event in self.events:
            step = event["step"]
            if event.get("kind") == "resumed":
                pieces = [piece for piece in pieces if piece.step <= step]
            elif event.get("kind") == UNHEALTHY_CHECKPOINT and pieces and pieces[-1].step == step:
                fields = event.get("fields")
                reasons = fields if isinstance(fields, dict) else {}
                pieces[-1] = replace(
                    pieces[-1],
                    corruption=str(reasons.get("corruption", "")),
                    divergence=str(reasons.get("divergence", "")),
                )
            elif event.get("kind") == "checkpoint":
                piece = Piece(
                    cluster=name,
                    step=step,
                    identity=read_identity(self.directory) or Identity(),
                    clusters=tuple(clusters),
                    absent=tuple(map(str, self.rows.get(step, {}).get(ABSENT) or ())),
                    kind=Kind.DISK,
                    host=name,
                    path=str(final_path(self.directory, step)),
                    saved_at=event["time"],
                )
                pieces.append(piece)
        return Listing(cluster=name, location=str(self.directory), pieces=tuple(pieces[-2:]))


def leave_out_slowed_steps(logs: Collection[ClusterTail]) -> None:
    """Exclude from each cluster's speeds the steps in which any of them was compiling or tracing."""
    events = (event for log in logs for event in log.events)
    slowed = {slowed_steps(event.get("kind"), int(event["step"]), event.get("fields")) for event in events}
    for log in logs:
        log.slowed = list(filter(None, slowed))


def _read(directory: Path, file: str) -> list[Row]:
    """Return the last rows of a log, except damaged ones with a number that is huge or NaN."""
    return [
        row
        for row in read_tail(directory, file, TAIL_BYTES)
        if all(map(_is_plausible, map(row.get, _NUMBERS)))
    ]


def _is_plausible(value: object) -> bool:
    return not isinstance(value, int | float) or abs(value) < _LARGEST
