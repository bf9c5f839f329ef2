"""A step's micro-batches as ``plain.py`` has them, event by event in the same order, but quickly.

Arrays are changed in place. And what repeats is skipped: where all clocks and queues, seen from now, are as they were
some layers (or micro-batches) ago, everything from there on repeats, each time later by the same seconds, until some
stage's pass (or its steady alternation of forward and backward) ends. Where they are as they were in an earlier run,
the rest of the run is known. Alike means to a tenth of a microsecond; nothing else is rounded.
"""

from __future__ import annotations

from collections.abc import Sequence
from heapq import heappop, heappush
from typing import NamedTuple

import numpy as np

from moe_fragment.planning.simulator.links import Links, ticks
from moe_fragment.planning.simulator.passes import Pass, PassDirection, schedule_1f1b

_MIN_LAYERS_TO_SKIP = 8
"""Layers that a stage must have to look for a repetition from layer to layer."""


class _StageState:
    """Where a stage is in its program."""

    def __init__(self, stage: int, stages: int, micro_batches: int, now: np.ndarray) -> None:
        self.program = schedule_1f1b(stage, stages, micro_batches)
        self.turns = min(stages - stage - 1, micro_batches)
        """Position from which on forward and backward take turns."""
        self.turns_end = 2 * micro_batches - self.turns
        self.position = 0
        self.clock = now.copy()
        self.column = self.clock[:, None]
        self.begun_s = 0.0
        """Sum of clocks at the beginning of the pass."""
        self.layers = 0
        """Left in the pass, the one at hand included; 0 between passes."""
        self.exchange = 0
        self.looks = False
        """Whether a repetition is looked for: in a pass of many layers, and at the beginning of a turn."""
        self.events: list[tuple[np.ndarray, ...]] = []
        """What the pass's layers do: serial, late, beside, and the compute until the next exchange."""


class _Snapshot(NamedTuple):
    """A state that may come again, and what had been counted by then."""

    start_s: float
    counts: tuple[int, ...]
    """Layers left by stage, or the position of the first stage with exchanges."""
    waits: float
    sent: np.ndarray


class _Remainder(NamedTuple):
    """What follows a state until a run ends; seconds are from then on."""

    ended_s: np.ndarray
    """[C] clocks."""
    free_s: np.ndarray
    """[C, C] queue."""
    waits: float
    sent: np.ndarray


class FastEngine:
    """The same simulation as `Plain`, without a trace."""

    def __init__(
        self, stages: Sequence[dict[PassDirection, Pass]], micro_batches: int, links: Links, hop_s: np.ndarray
    ) -> None:
        self.stages, self.micro_batches, self.links, self.hop_s = stages, micro_batches, links, hop_s
        self.waits = 0.0
        """Seconds of the mean cluster, summed over stages."""
        self._events = [{way: _events(work) for way, work in stage.items()} for stage in stages]
        self._sent = [{way: _sent(work) for way, work in stage.items()} for stage in stages]
        self._compute_s = [
            {way: float(work.compute_s.sum()) for way, work in stage.items()} for stage in stages
        ]
        self._first = next((i for i, stage in enumerate(stages) if stage["F"].exchanges), 0)
        self._longest_s = max(
            (float(event[0].max()) for stage in self._events for way in stage.values() for event in way),
            default=0.0,
        )
        self._running: list[_StageState] = []
        self._done: list[dict[tuple[PassDirection, int], np.ndarray]] = []
        """Passes of each stage that the neighbour who waits for them has not begun with."""
        self._heap: list[tuple[float, int]] = []
        self._seen: dict[tuple[object, ...], _Snapshot] = {}
        self._passed: dict[tuple[object, ...], _Snapshot] = {}
        """States of this run whose rest will be known when it ends."""
        self._rests: dict[tuple[object, ...], _Remainder] = {}

    def run(self, now: np.ndarray) -> np.ndarray:
        """[C] when the last stage is done, if all begin at ``now``."""
        count = len(self.stages)
        self._running = [_StageState(stage, count, self.micro_batches, now) for stage in range(count)]
        self._done = [{} for _ in range(count)]
        self._heap, self._seen, self._passed = [], {}, {}
        self._go_on(list(range(count)))
        heap, running, (own, other) = self._heap, self._running, self.links.free
        shared_until_s = float(other.max())
        add, maximum, latest = np.add, np.maximum, np.maximum.reduce
        while heap:
            start_s, index = heap[0]
            stage = running[index]
            if stage.looks and not stage.exchange and self._skip(start_s, index):
                continue
            heappop(heap)
            # `Links.exchange`, and what is computed until the next one.
            serial, late, beside, following = stage.events[stage.exchange]
            clock = stage.clock
            maximum(own, stage.column, out=own)
            if start_s < shared_until_s:
                add(own, np.minimum(serial, maximum(0.0, other - own)), out=own)
            add(own, serial, out=own)
            arrived = latest(own + late)
            add(clock, beside, out=clock)
            maximum(clock, arrived, out=clock)
            stage.exchange += 1
            if stage.exchange == len(stage.events):
                stage.exchange = 0
                stage.layers -= 1
            if stage.layers:
                add(clock, following, out=clock)
                heappush(heap, (min(clock.tolist()), index))
            else:
                self._go_on(self._end(index))
        ended = np.asarray(maximum.reduce([stage.clock for stage in running]))
        for state, seen in self._passed.items():
            waits, sent = self.waits - seen.waits, self.links.sent - seen.sent
            self._rests[state] = _Remainder(ended - seen.start_s, own - seen.start_s, waits, sent)
        return ended

    def _go_on(self, indices: list[int]) -> None:
        """Let stages begin passes until one has an exchange or waits for a neighbour."""
        while indices:
            index = indices.pop()
            stage = self._running[index]
            if stage.layers or stage.position == len(stage.program):
                continue
            direction, batch = stage.program[stage.position]
            source = index - 1 if direction == "F" else index + 1
            if 0 <= source < len(self.stages):
                ready = self._done[source].pop((direction, batch), None)
                if ready is None:
                    continue
                np.maximum(stage.clock, ready + self.hop_s, out=stage.clock)
            work = self.stages[index][direction]
            stage.begun_s = sum(stage.clock.tolist())
            stage.clock += work.before.seconds
            if work.exchanges:
                stage.layers, stage.events = work.layers, self._events[index][direction]
                stage.looks = work.layers >= _MIN_LAYERS_TO_SKIP or (
                    direction == "F" and index == self._first
                )
                stage.clock += work.exchanges[0].before.seconds
                heappush(self._heap, (min(stage.clock.tolist()), index))
            else:
                indices += self._end(index)

    def _end(self, index: int) -> list[int]:
        """A pass is done; returns stages that this may let go on."""
        stage = self._running[index]
        direction, batch = stage.program[stage.position]
        work = self.stages[index][direction]
        stage.clock += work.end_s
        passed_s = sum(stage.clock.tolist()) - stage.begun_s
        self.waits += (passed_s - self._compute_s[index][direction]) / len(stage.clock)
        self.links.sent += self._sent[index][direction]
        stage.position += 1
        target = index + 1 if direction == "F" else index - 1
        if not 0 <= target < len(self.stages):
            return [index]
        self._done[index][direction, batch] = stage.clock.copy()
        return [index, target]

    # -- what repeats --------------------------------------------------------------------------------------------

    def _skip(self, start_s: float, index: int) -> bool:
        """Skip what repeats from here on; returns whether there was anything."""
        stage = self._running[index]
        direction, _ = stage.program[stage.position]
        work = self.stages[index][direction]
        if direction == "F" and stage.layers == work.layers and index == self._first:
            state = self._state(start_s)
            if self._skip_rest(start_s, state) or self._skip_turns(start_s, state):
                return True
        return work.layers >= _MIN_LAYERS_TO_SKIP and self._skip_layers(start_s, index)

    def _skip_layers(self, start_s: float, index: int) -> bool:
        """Whether layers were skipped: of all passes under way, as many as none of them ends with."""
        running = self._running
        key = (
            index,
            *((stage.position, stage.exchange, stage.layers > 0) for stage in running),
            self._view(start_s),
        )
        left = tuple(stage.layers for stage in running)
        seen, self._seen[key] = self._seen.get(key), _Snapshot(start_s, left, 0.0, _NOTHING)
        if seen is None:
            return False
        period_s = start_s - seen.start_s
        passed = [before - now for before, now in zip(seen.counts, left, strict=True)]
        times = min((now - 1) // each for now, each in zip(left, passed, strict=True) if each)
        times = min(times, self._undisturbed(start_s, period_s))
        if times < 1:
            return False
        for stage, each in zip(running, passed, strict=True):
            if stage.layers:
                stage.clock += times * period_s
                stage.layers -= times * each
        self._shift(times * period_s)
        return True

    def _state(self, start_s: float) -> tuple[object, ...]:
        """All stages as the first one with exchanges begins a micro-batch, seen from there."""
        running, first = self._running, self._running[self._first]
        _, batch = first.program[first.position]
        waiting = [
            (stage, way, number, value)
            for stage, done in enumerate(self._done)
            for (way, number), value in done.items()
        ]
        return (
            *((stage.position - first.position, stage.exchange, stage.layers) for stage in running),
            *((stage, way, number - batch) for stage, way, number, _ in waiting),
            *(ticks(np.maximum(0.0, value + self.hop_s - start_s)) for *_, value in waiting),
            self._view(start_s),
        )

    def _skip_rest(self, start_s: float, state: tuple[object, ...]) -> bool:
        """Whether the run is at its end, because an earlier one went on from here."""
        links, position = self.links, self._running[self._first].position
        if links.free[1].max() > start_s:
            return False
        waits = self._waits_until(start_s)
        rest = self._rests.get((position, *state))
        if rest is None:
            self._passed[position, *state] = _Snapshot(start_s, (), waits, links.sent.copy())
            return False
        for stage in self._running:
            stage.clock = start_s + rest.ended_s
        links.free[0][:] = start_s + rest.free_s
        links.sent += rest.sent
        self.waits = waits + rest.waits
        self._heap.clear()
        return True

    def _skip_turns(self, start_s: float, state: tuple[object, ...]) -> bool:
        """Whether micro-batches were skipped, all stages' turns of forward and backward."""
        running, first, links = self._running, self._running[self._first], self.links
        if not all(stage.turns <= stage.position < stage.turns_end for stage in running):
            return False
        seen, waits = self._seen.get(state), self._waits_until(start_s)
        self._seen[state] = _Snapshot(start_s, (first.position,), waits, links.sent.copy())
        if seen is None:
            return False
        period_s, moved = start_s - seen.start_s, first.position - seen.counts[0]
        # A stage must not be past its last turn then: it has begun with that pass already, or waits for it.
        times = min((stage.turns_end - 1 - stage.position) // moved for stage in running)
        times = min(times, self._undisturbed(start_s, period_s))
        if times < 1:
            return False
        later_s = times * period_s
        for stage in running:
            stage.clock += later_s
            stage.begun_s += len(stage.clock) * later_s
            stage.position += times * moved
        self._done = [
            {(way, number + times * moved // 2): value + later_s for (way, number), value in done.items()}
            for done in self._done
        ]
        self.waits += times * (waits - seen.waits)
        links.sent += times * (links.sent - seen.sent)
        self._shift(later_s)
        return True

    def _waits_until(self, start_s: float) -> float:
        """What has been counted, and passes under way, which are counted when they end: from their beginning on, which
        is before the state and may have been at another time before one like it.
        """
        begun = [stage.begun_s / len(stage.clock) - start_s for stage in self._running if stage.layers]
        return self.waits - sum(begun)

    def _view(self, start_s: float) -> bytes:
        """Clocks and queues seen from ``start_s``, and which links are shared with a transfer that outlasts steps."""
        own, other = self.links.free
        clocks = np.array([stage.clock for stage in self._running])
        return b"".join(
            (
                ticks(np.maximum(0.0, clocks - start_s)),
                ticks(np.maximum(0.0, own - start_s)),
                (other > start_s).tobytes(),
            )
        )

    def _undisturbed(self, start_s: float, period_s: float) -> int:
        """How often a period goes by before such a transfer ends."""
        own, other = self.links.free
        shared = other[other > start_s]
        if not shared.size:
            return self.micro_batches + sum(stage.layers for stage in self._running)
        latest_s = max(float(own.max()), *(float(stage.clock.max()) for stage in self._running))
        return int((float(shared.min()) - self._longest_s - latest_s) // period_s) - 1

    def _shift(self, seconds: float) -> None:
        self.links.free[0] += seconds
        self._heap[:] = [(start_s + seconds, index) for start_s, index in self._heap]
        self._seen.clear()


_NOTHING = np.zeros(0)


def _events(work: Pass) -> list[tuple[np.ndarray, ...]]:
    following = [each.before.seconds for each in work.exchanges[1:]]
    if work.exchanges:
        following.append(work.tail.seconds + work.exchanges[0].before.seconds)
    return [
        (each.messages.serial_s, each.messages.late_s, each.beside.seconds, then)
        for each, then in zip(work.exchanges, following, strict=True)
    ]


def _sent(work: Pass) -> np.ndarray:
    """[C, C] bytes of a pass."""
    return np.asarray(work.layers * sum((each.messages.size for each in work.exchanges), np.zeros(1)))
