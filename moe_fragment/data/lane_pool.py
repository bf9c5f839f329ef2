"""Divides the sequences of a corpus among clusters, although nobody knows how many there are.

Each source is cut into *lanes*: contiguous parts that are read side by side, each as one stream of sequences. A step
takes from all lanes in proportion to what they have left, so the data is mixed even if the files are sorted. No lane
begins an epoch before all lanes of its source have finished the previous one.

Each lane has an owner, which alone downloads and tokenizes it. Lanes move one at a time from the cluster that is
furthest behind. A short outage therefore moves none, and the lanes of a cluster that never returns are all taken over.

A lane's length is an estimate until its reader approaches the end. Readers send `LaneReport`s with their votes, so all
copies of the pool change alike. A sample beyond the true end of a lane is empty.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from moe_fragment.data.sample_pool import Interval, SamplePool, count_samples

MAX_LANES = 256
_POSITIONS = 1 << 40
"""The sample indices of one lane, over all epochs."""
_GOLDEN_RATIO = 0.6180339887498949
_MIN_MOVED_SAMPLES = 4
"""A lane that has less left is not worth opening at another site."""


class Cursor(NamedTuple):
    """A place from which a lane can be read without reading what precedes it."""

    epoch: int = 0
    tokens: int = 0
    """The number of earlier tokens in this epoch."""
    piece: int = 0
    """The number of finished pieces in this epoch."""
    position: int = 0
    """The place in the open piece. Its unit depends on the file's format, and 0 is the beginning."""


class LaneKey(NamedTuple):
    """Identifies a lane by the index of its source in the pool, and by its index in that source."""

    source: int
    lane: int

    @staticmethod
    def of(sample: int) -> LaneKey:
        """Return the lane that has the sample with this index."""
        return LaneKey(*divmod(sample // _POSITIONS, MAX_LANES))

    @property
    def first_sample(self) -> int:
        """The index of the lane's first sample."""
        return (self.source * MAX_LANES + self.lane) * _POSITIONS


class LaneReport(NamedTuple):
    """What a reader has found out about a lane."""

    key: LaneKey
    length: int
    is_exact: bool
    cursor: Cursor


_REPORT_NUMBERS = 4 + len(Cursor._fields)


def pack_reports(reports: Sequence[LaneReport], slots: int) -> list[float]:
    """Return the first `slots` reports as a fixed number of values for a vote."""
    numbers: list[float] = []
    for report in reports[:slots]:
        numbers += [*report.key, report.length, report.is_exact, *report.cursor]
    return numbers + [-1.0] * (slots * _REPORT_NUMBERS - len(numbers))


def unpack_reports(numbers: Sequence[float]) -> Iterator[LaneReport]:
    """Invert `pack_reports`."""
    for start in range(0, len(numbers), _REPORT_NUMBERS):
        source, lane, length, is_exact, *cursor = map(int, numbers[start : start + _REPORT_NUMBERS])
        if source >= 0:
            yield LaneReport(LaneKey(source, lane), length, bool(is_exact), Cursor(*cursor))


@dataclass
class Lane(SamplePool):
    """The unassigned positions of a lane. Epoch e has those from `e * length` on."""

    length: int = 0
    """The number of sequences in one epoch."""
    is_exact: bool = False
    owner: str = ""
    cursor: Cursor = field(default_factory=Cursor)
    """A place before every sample that may still be read."""

    @property
    def first_unread(self) -> int:
        """The lowest position in the pool."""
        return self.returned[0][0] if self.returned else self.frontier

    def end_of(self, epochs: float) -> int:
        """Return the position at which `epochs` end. A lane whose end is unknown always has one more sample."""
        if self.is_exact or epochs < 1:
            return math.ceil(epochs * self.length)
        return math.ceil(epochs * max(self.length, self.frontier + 1))


@dataclass
class SourceLanes:
    """The lanes of one source, in the order of its files."""

    name: str
    settings: dict[str, str]
    """Hashes of what determines the source's sequences, by a description for error messages."""
    lanes: list[Lane]
    weights: dict[str, float] = field(default_factory=dict)
    """The sampling weight in each cluster that trains on the source. Empty if the recipe no longer has it."""
    width: int = 0
    """The tokens of a sequence. 0 in checkpoints of earlier releases, which have `initial_width`."""
    initial_width: int = 0
    """The width for which the source was cut into lanes."""

    @property
    def length(self) -> int:
        """The number of sequences in one epoch."""
        return sum(lane.length for lane in self.lanes)

    @property
    def assigned(self) -> int:
        """The number of sequences that clusters have read, over all epochs."""
        return sum(lane.frontier - count_samples(lane.returned) for lane in self.lanes)

    @property
    def epoch(self) -> int:
        """The number of epochs whose samples are all assigned."""
        if not all(lane.is_exact for lane in self.lanes):
            return 0
        return min((lane.first_unread // lane.length for lane in self.lanes if lane.length), default=0)

    def unread(self, epochs: float) -> list[int]:
        """Return each lane's number of unassigned samples before the end of `epochs`."""
        return [
            lane.count_below(lane.end_of(epochs))
            if lane.returned
            else max(0, lane.end_of(epochs) - lane.frontier)
            for lane in self.lanes
        ]


@dataclass
class LanePool:
    """The unassigned samples of all sources. All clusters have equal copies."""

    sources: list[SourceLanes] = field(default_factory=list)
    """Sources are only appended, because sample indices refer to their positions."""
    is_weighted: bool = False
    """Whether sources are sampled by their weights. Otherwise they are sampled by size."""
    epochs: float | None = None
    """How often every source must be read, or None for a fixed number of steps."""
    nominal: dict[str, int] = field(default_factory=dict)
    """The configured batch share of every cluster."""
    steps: int = 0
    """The number of calls of `take`. It varies how samples are rounded."""

    def to_json(self) -> dict[str, Any]:
        """Return the pool as JSON values, which share their lists with this object."""
        sources = [vars(source) | {"lanes": [*map(vars, source.lanes)]} for source in self.sources]
        return vars(self) | {"sources": sources}

    def lane(self, key: LaneKey) -> Lane:
        """Return the lane with this key."""
        return self.sources[key.source].lanes[key.lane]

    def peek(self, shares: Mapping[str, int]) -> dict[str, list[Interval]]:
        """Return each cluster's samples in the next step, without removing them. They may be fewer than its share."""
        drafts = [
            _Draft(number, source, self._limit, self.steps) for number, source in enumerate(self.sources)
        ]
        samples: dict[str, list[Interval]] = {cluster: [] for cluster in shares}
        missing: dict[str, list[int]] = {}
        for index, (cluster, share) in enumerate(shares.items()):
            offset = (self.steps * _GOLDEN_RATIO + index / len(shares)) % 1
            counts = _apportion(share, self._source_weights(cluster), offset) if share else [0] * len(drafts)
            missing[cluster] = [
                count - draft.take_own(cluster, count, samples[cluster])
                for draft, count in zip(drafts, counts, strict=True)
            ]
        # Opening another cluster's lane is slow, so that comes last.
        for cluster, share in shares.items():
            for draft, count in zip(drafts, missing[cluster], strict=True):
                draft.take_any(cluster, count, samples[cluster])
            for draft in drafts:  # A source that has run out leaves its part to the others.
                if vacant := share - count_samples(samples[cluster]):
                    draft.take_any(cluster, vacant, samples[cluster])
        return samples

    def take(self, intervals: Iterable[Interval]) -> None:
        """Remove the samples that `peek` has returned."""
        for start, end in intervals:
            self.lane(LaneKey.of(start)).take(end - start)
        self.steps += 1

    def put(self, intervals: Iterable[Interval]) -> None:
        """Make samples that were taken earlier available again."""
        for start, end in intervals:
            key = LaneKey.of(start)
            self.lane(key).put([[start - key.first_sample, end - key.first_sample]])

    def apply(self, report: LaneReport) -> bool:
        """Adopt a report. Return whether the lane has turned out to end before samples that were already assigned."""
        lane = self.lane(report.key)
        lane.cursor = report.cursor
        if lane.is_exact:
            return False
        lane.length = report.length
        lane.is_exact = report.is_exact
        if not lane.is_exact or lane.frontier <= lane.length:
            return False
        returned = [[start, min(end, lane.length)] for start, end in lane.returned if start < lane.length]
        lane.frontier = lane.length
        lane.returned = []
        lane.put(returned)
        return True

    def remaining(self, shares: Mapping[str, int]) -> int:
        """Estimate how many samples clusters with these shares must read before the run may end."""
        if self.epochs is None:
            return 0
        rates = self.rates(shares)
        unread = [sum(source.unread(self.epochs)) for source in self.sources]
        if not self.is_weighted:
            return sum(unread[number] for number, source in enumerate(self.sources) if source.weights)
        steps = [count / rate for count, rate in zip(unread, rates, strict=True) if rate]
        return round(max(steps, default=0) * sum(shares.values()))

    def rates(self, shares: Mapping[str, int]) -> list[float]:
        """Return the mean number of samples that clusters with these shares take from each source in a step."""
        by_cluster = [self._cluster_rates(cluster, share) for cluster, share in shares.items()]
        return [sum(rates[number] for rates in by_cluster) for number in range(len(self.sources))]

    def deal(self) -> None:
        """Give each lane without a reader to the cluster that has the least work, which interleaves their lanes."""
        for source, rates in zip(self.sources, self._nominal_rates(), strict=True):
            unread = source.unread(source.epoch + 1)
            work = _work_by_owner(source, unread, rates)
            for lane, count in zip(source.lanes, unread, strict=True):
                if rates and lane.owner not in rates:
                    size = count or lane.length
                    lane.owner = min((((work[name] + size / 2) / rates[name]), name) for name in rates)[1]
                    work[lane.owner] += size

    def rebalance(self, shares: Mapping[str, int]) -> None:
        """Move at most one lane of each source, from the cluster that is furthest behind to one that is training."""
        for source, rates in zip(self.sources, self._nominal_rates(), strict=True):
            present = [name for name in rates if shares.get(name)]
            if len(rates) < 2 or not present:
                continue
            unread = source.unread(source.epoch + 1)
            work = _work_by_owner(source, unread, rates)
            steps_left = {name: work[name] / rate for name, rate in rates.items()}
            giver = max(steps_left, key=steps_left.__getitem__)
            taker = min(present, key=steps_left.__getitem__)
            most = (steps_left[giver] - steps_left[taker]) / (1 / rates[giver] + 1 / rates[taker])
            owned = [index for index, lane in enumerate(source.lanes) if lane.owner == giver]
            # Waiting until the largest lane may move keeps the small ones from moving back and forth.
            if _MIN_MOVED_SAMPLES <= max((unread[index] for index in owned), default=0) <= most:
                movable = [index for index in owned if unread[index] >= _MIN_MOVED_SAMPLES]
                source.lanes[movable[int(self.steps * _GOLDEN_RATIO % 1 * len(movable))]].owner = taker

    @property
    def _limit(self) -> float:
        """The number of epochs after which a source gives no more samples."""
        return math.inf if self.epochs is None or self.is_weighted else self.epochs

    def _source_weights(self, cluster: str) -> list[float]:
        weights = [source.weights.get(cluster, 0.0) for source in self.sources]
        if self.is_weighted or len(weights) == 1:
            return weights
        return [
            weight and (source.length if self.epochs is None else sum(source.unread(self.epochs)))
            for weight, source in zip(weights, self.sources, strict=True)
        ]

    def _cluster_rates(self, cluster: str, share: int) -> list[float]:
        weights = self._source_weights(cluster)
        total = sum(weights) or 1.0
        return [share * weight / total for weight in weights]

    def _nominal_rates(self) -> list[dict[str, float]]:
        """Return, for each source, numbers in proportion to what its readers take from it if all are present."""
        rates: list[dict[str, float]] = [{} for _ in self.sources]
        for cluster, share in self.nominal.items():
            weights = [source.weights.get(cluster, 0.0) for source in self.sources]
            for by_cluster, weight in zip(rates, weights, strict=True):
                if share and weight:
                    by_cluster[cluster] = share * weight / sum(weights)
        return rates


class _Draft:
    """The samples that one step takes from one source, before they are removed from the pool."""

    def __init__(self, number: int, source: SourceLanes, limit: float, step: int) -> None:
        self._offset = step * math.sqrt(2) % 1
        self._number = number
        self._source = source
        self._limit = limit
        self._taken = [0] * len(source.lanes)
        self._epochs = source.epoch + 1
        self._available = source.unread(min(self._epochs, limit)) if source.weights else []

    def take_own(self, cluster: str, count: int, intervals: list[Interval]) -> int:
        """Append up to `count` samples of the cluster's own lanes to `intervals`, and return their number."""
        if not count:
            return 0
        lanes = zip(self._source.lanes, self._available, strict=True)
        counts = [available if lane.owner == cluster else 0 for lane, available in lanes]
        order: Iterable[int] = range(len(counts))
        if sum(counts) > 2 * count:
            counts = _apportion(count, counts, self._offset)
        else:  # What is left for other clusters should be in few lanes.
            order = sorted(order, key=counts.__getitem__)
        missing = count
        for index in order:
            if size := min(counts[index], self._available[index], missing):
                missing -= self._take_from(index, size, intervals)
        return count - missing

    def take_any(self, cluster: str, count: int, intervals: list[Interval]) -> None:
        """Like `take_own`, but continue with other clusters' lanes, and then with the next epoch."""
        if cluster not in self._source.weights:
            return
        while count and (any(self._available) or self._begin_epoch()):
            count -= self.take_own(cluster, count, intervals)
            fullest = self._available.index(max(self._available))
            count -= self._take_from(fullest, min(count, self._available[fullest]), intervals)
        # Only reading can tell whether the lanes that are estimated to be finished have more.
        lanes = self._source.lanes
        unknown = [index for index, lane in enumerate(lanes) if not lane.is_exact] if count else []
        if unknown and self._limit >= 1:
            index = next((index for index in unknown if lanes[index].owner == cluster), unknown[0])
            self._available[index] += count
            self._take_from(index, count, intervals)

    def _take_from(self, index: int, count: int, intervals: list[Interval]) -> int:
        first = LaneKey(self._number, index).first_sample
        positions = self._source.lanes[index].peek(count, skip=self._taken[index])
        intervals += [[first + start, first + end] for start, end in positions]
        self._taken[index] += count
        self._available[index] -= count
        return count

    def _begin_epoch(self) -> bool:
        """Continue with the next epoch, if the run has one and the end of the current one is known."""
        if self._epochs >= self._limit or not all(lane.is_exact for lane in self._source.lanes):
            return False
        self._epochs += 1
        unread = self._source.unread(min(self._epochs, self._limit))
        self._available = [count - taken for count, taken in zip(unread, self._taken, strict=True)]
        return self._source.length > 0


def _work_by_owner(source: SourceLanes, unread: Sequence[int], owners: Iterable[str]) -> dict[str, int]:
    work = dict.fromkeys(owners, 0)
    for lane, count in zip(source.lanes, unread, strict=True):
        if lane.owner in work:
            work[lane.owner] += count
    return work


def _apportion(count: int, weights: Sequence[float], offset: float) -> list[int]:
    """Divide `count` in proportion to `weights` by systematic sampling, where `offset` in [0, 1) decides the rounding.

    Every run of consecutive weights gets its share to within one.
    """
    total = math.fsum(weights)
    counts = [0] * len(weights)
    reached = 0.0
    assigned = 0
    last = None
    for index, weight in enumerate(weights):
        if weight:
            reached += weight
            counts[index] = min(count, int(count * reached / total + offset)) - assigned
            assigned += counts[index]
            last = index
    if last is not None:
        counts[last] += count - assigned
    return counts
