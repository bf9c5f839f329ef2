"""The data ledger and the data state of a run whose datasets are corpora. See `lane_pool` for the scheme."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Protocol, runtime_checkable

from pydantic import TypeAdapter

from moe_fragment.data.data_state import DataState
from moe_fragment.data.lane_pool import LaneKey, LanePool, SourceLanes, unpack_reports
from moe_fragment.data.lane_resizing import Resizing
from moe_fragment.data.ledger import DataLedger, PendingStep
from moe_fragment.data.sample_pool import Interval, count_samples
from moe_fragment.schema import ConfigError


@runtime_checkable
class LaneSource(Protocol):
    """A source of batches whose samples are assigned by a `LaneLedger`."""

    fingerprint: str
    reports: list[float]
    """What this cluster has found out while it read the current step, from `pack_reports`."""

    def new_pool(self) -> LanePool:
        """Return the pool of a run that has not read anything."""

    def read_lanes(self, ledger: LaneLedger, ranges: Sequence[tuple[int, int]]) -> list[Any]:
        """Return one micro-batch for each half-open range of this cluster's next samples. Collective over it."""


@dataclass
class LaneLedger(DataLedger):
    """A ledger whose samples come from lanes. `end` is 0 in a run by epochs, whose length the lanes determine."""

    lanes: LanePool = field(default_factory=LanePool)

    @property
    def is_shared(self) -> bool:
        return True

    @property
    def remaining(self) -> int:
        return 0 if self.end is None else self.lanes.remaining(self._rate_shares)

    @property
    def _rate_shares(self) -> Mapping[str, int]:
        return self.shares if any(self.shares.values()) else self.lanes.nominal

    def next_step(self) -> dict[str, PendingStep]:
        shares = {name: self.shares[name] for name in sorted(self.shares, key=self.suspects.__contains__)}
        return {name: PendingStep(0, intervals) for name, intervals in self.lanes.peek(shares).items()}

    def record_step(self, number: int | Mapping[str, int]) -> None:
        samples = self.next_step()
        for name, step in samples.items():
            if step.intervals:
                own_number = number if isinstance(number, int) else number[name]
                self.pending.setdefault(name, []).append(step._replace(number=own_number))
                self.read[name] = self.read.get(name, 0) + count_samples(step.intervals)
        self.lanes.take(interval for step in samples.values() for interval in step.intervals)
        self.lanes.rebalance(self.shares)

    def record_reports(self, reports: Iterable[Sequence[float]]) -> None:
        for numbers in reports:
            for report in unpack_reports(numbers):
                if self.lanes.apply(report):
                    self._forget_pending(report.key, report.length)

    def first_needed(self) -> dict[LaneKey, int]:
        """Return the lowest pending position of each lane that has one. It is read again if its step is lost."""
        positions: dict[LaneKey, int] = {}
        for steps in self.pending.values():
            for start, _ in (interval for step in steps for interval in step.intervals):
                key = LaneKey.of(start)
                position = start - key.first_sample
                positions[key] = min(position, positions.get(key, position))
        return positions

    def _give_up_next(self, cluster: str, count: int) -> None:
        (intervals,) = self.lanes.peek({cluster: min(count, self.remaining)}).values()
        self.lanes.take(intervals)
        self.read[cluster] = self.read.get(cluster, 0) + count_samples(intervals)
        self.give_up(cluster, count_samples(intervals))

    def _put(self, intervals: Iterable[Interval]) -> None:
        self.lanes.put(intervals)

    def _forget_pending(self, key: LaneKey, length: int) -> None:
        """Drop the pending samples beyond a lane's end. They were empty, and their indices now mean the next epoch."""
        limit = key.first_sample + length

        def clip(intervals: list[Interval]) -> list[Interval]:
            clipped = (
                [start, min(end, limit) if LaneKey.of(start) == key else end] for start, end in intervals
            )
            return [[start, end] for start, end in clipped if start < end]

        for name, steps in self.pending.items():
            self.pending[name] = [step._replace(intervals=clip(step.intervals)) for step in steps]


@dataclass
class LaneState(DataState):
    """The state of a run on corpora. Weights, batch shares, clusters and the list of sources may all change."""

    ledger: LaneLedger = field(default_factory=LaneLedger)

    def to_json(self) -> dict[str, Any]:
        fields = super().to_json()
        fields["ledger"]["lanes"] = self.ledger.lanes.to_json()
        return fields

    def has_other_data(self, source: Any) -> bool:
        return False  # `check_source` refuses the changes that would matter.

    def check_source(self, source: Any) -> None:
        if not isinstance(source, LaneSource):
            raise ConfigError(
                "data.domains: this run began with `source: corpus`, and other kinds of datasets cannot continue "
                "its position; undo the change, or choose another name for a new run"
            )
        saved = {each.name: each.settings for each in self.ledger.lanes.sources}
        for current in source.new_pool().sources:
            check_same_settings(current.name, saved.get(current.name, {}), current.settings)

    def attach(self, source: Any, shares: Mapping[str, int], step: int, *, finishes_data: bool) -> None:
        self.check_source(source)
        configured = source.new_pool()
        for each in configured.sources:
            self._resize(each)
        sources: dict[str, SourceLanes] = {
            each.name: replace(each, weights={}) for each in self.ledger.lanes.sources
        }
        for each in configured.sources:
            sources.setdefault(each.name, each).weights = each.weights
        self.ledger.lanes = replace(
            configured, sources=[*sources.values()], nominal=dict(shares), steps=self.ledger.lanes.steps
        )
        self.ledger.lanes.deal()
        self.partitions = [*shares]
        self.fingerprint = source.fingerprint

    def _resize(self, configured: SourceLanes) -> None:
        """Convert the saved and pending samples of a source to the configured sequence length."""
        sources = self.ledger.lanes.sources
        number = next((number for number, each in enumerate(sources) if each.name == configured.name), None)
        if number is None or sources[number].width == configured.width:
            return
        resizing = Resizing(sources[number], configured)
        sources[number] = resizing.source()
        for step in (step for steps in self.ledger.pending.values() for step in steps):
            step.intervals[:] = [
                part
                for interval in step.intervals
                for part in (
                    resizing.samples(interval) if LaneKey.of(interval[0]).source == number else [interval]
                )
            ]

    def plan(self, steps: int, batch_size: int, *, finishes_data: bool) -> None:
        self.ledger.end = 0 if finishes_data else None
        self.planned_steps = steps
        self.batch_size = batch_size

    def count_full_steps(self, step: int, batch_size: int) -> int:
        return step if self.ledger.end is None else 0  # Without samples left, the run just ends.

    def describe_untrained(self) -> tuple[int, str] | None:
        ledger = self.ledger
        causes = self._skipped_causes()
        read = sum(ledger.read.values())
        if ledger.end is None:
            planned = sum(self.planned.values())
            causes.append(
                (planned - read, "did not fit into the fixed number of steps while clusters were absent")
            )
        else:
            unread = {
                source.name: sum(source.unread(ledger.lanes.epochs or 0))
                for source in ledger.lanes.sources
                if source.weights
            }
            planned = read + sum(unread.values())
            causes += [
                (count, f"belong to {name}, whose clusters were absent") for name, count in unread.items()
            ]
        return self._describe_causes(causes, planned)

    def _count_reachable(self) -> int:
        return sum(self.ledger.read.values()) + self.ledger.remaining


_FORMAT = TypeAdapter(LaneState)


def load_data_state(fields: Mapping[str, Any]) -> DataState:
    """Parse the result of `to_json` of either kind of state."""
    has_lanes = "lanes" in fields.get("ledger", ())
    return _FORMAT.validate_python(fields) if has_lanes else DataState.from_json(fields)


def check_same_settings(name: str, saved: Mapping[str, str], current: Mapping[str, str]) -> None:
    """Raise `ConfigError` if a source that a run has begun to read would now give other sequences."""
    for key, value in current.items():
        if saved.get(key, value) == value:
            continue
        advice = "Undo the change, and list new files as another dataset. A renamed dataset is read from its beginning"
        if key == "data.sequence_length":
            advice = (
                "To continue with another length, set data.initial_sequence_length to the run's first one"
            )
        raise ConfigError(
            f"data.domains.{name}: {key} changed since the run began, so resuming would repeat or skip text. {advice}"
        )
