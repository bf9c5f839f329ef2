"""A faster equivalent of the simulator's `ReferenceEngine`.

Layers and micro-batches often repeat the same timing. This engine detects a repetition by comparing its state with
earlier states. A state holds the times at which stages and links become free, relative to the current time.

Repeating layers are skipped up to the end of the forward or backward pass. Repeating micro-batches are skipped up to
the end of the 1F1B steady state. If an earlier step reached the same state, that step's result is reused.

Times are compared at a resolution of 0.1 microseconds. Nothing else is rounded.
"""

from __future__ import annotations

from collections.abc import Sequence
from heapq import heappop, heappush
from typing import NamedTuple

import numpy as np

from moe_fragment.planning.simulator.links import Links, ticks
from moe_fragment.planning.simulator.passes import Pass, PassDirection, schedule_1f1b

_MIN_LAYERS_TO_SKIP = 8
"""Minimum layers per stage at which the simulator saves time by detecting and skipping layers with repeating timing."""


class _StageState:
    """The progress of one simulated pipeline stage.

    Holds the stage's position in its 1F1B schedule, and the simulated time that it has reached on each cluster.
    """

    def __init__(self, stage: int, stages: int, micro_batches: int, now: np.ndarray) -> None:
        self.program = schedule_1f1b(stage, stages, micro_batches)
        self.steady_start = min(stages - stage - 1, micro_batches)
        """Schedule position at which warm-up ends and forward and backward start to alternate."""
        self.steady_end = 2 * micro_batches - self.steady_start
        self.position = 0
        self.clock = now.copy()
        self.column = self.clock[:, None]
        self.begun_s = 0.0
        """Sum of the clusters' clocks when the current pass began."""
        self.layers = 0
        """Layers left in the current pass, including the running one; 0 between passes."""
        self.exchange = 0
        self.may_skip = False
        """Whether to look for layers with repeating timing in the current pass, so that they can be skipped."""
        self.events: list[tuple[np.ndarray, ...]] = []
        """For each exchange of a layer: transmission time, latency, overlapped compute and subsequent compute."""


class _Snapshot(NamedTuple):
    """The simulator's time and counters at one moment.

    If the simulation reaches the same state again, comparing with the snapshot gives the cost of one repetition.
    """

    start_s: float
    counts: tuple[int, ...]
    """Progress at the time of the snapshot. When skipping layers, this is the number of layers left on each stage. When
    skipping micro-batches, it is the schedule position of the first stage with expert exchanges."""
    waits: float
    sent: np.ndarray


class _Remainder(NamedTuple):
    """The cached result of simulating from the middle of a training step to its end.

    A later step that reaches the same simulator state reuses this result. Times are relative to that starting point.
    """

    ended_s: np.ndarray
    """The finish time of each cluster."""
    free_s: np.ndarray
    """The time at which each [source, target] link becomes idle."""
    waits: float
    sent: np.ndarray


class FastEngine:
    """Simulates a step's micro-batches like `ReferenceEngine`, but faster and without a trace."""

    def __init__(
        self, stages: Sequence[dict[PassDirection, Pass]], micro_batches: int, links: Links, hop_s: np.ndarray
    ) -> None:
        self.stages, self.micro_batches, self.links, self.hop_s = stages, micro_batches, links, hop_s
        self.waits = 0.0
        """Seconds spent waiting, averaged over clusters and summed over stages."""
        self._events = [{direction: _events(work) for direction, work in stage.items()} for stage in stages]
        self._sent = [{direction: _sent(work) for direction, work in stage.items()} for stage in stages]
        self._compute_s = [
            {direction: float(work.compute_s.sum()) for direction, work in stage.items()} for stage in stages
        ]
        self._first = next((i for i, stage in enumerate(stages) if stage["F"].exchanges), 0)
        self._longest_s = max(
            (
                float(event[0].max())
                for stage in self._events
                for direction in stage.values()
                for event in direction
            ),
            default=0.0,
        )
        self._running: list[_StageState] = []
        self._done: list[dict[tuple[PassDirection, int], np.ndarray]] = []
        """For each stage, the finish times of passes that the neighbouring stage has not consumed yet."""
        self._heap: list[tuple[float, int]] = []
        self._seen: dict[tuple[object, ...], _Snapshot] = {}
        self._visited: dict[tuple[object, ...], _Snapshot] = {}
        """States seen in the current call of `run`. Their outcomes are cached when it ends, for later steps."""
        self._remainders: dict[tuple[object, ...], _Remainder] = {}

    def run(self, now: np.ndarray) -> np.ndarray:
        """Run all micro-batches from the per-cluster start times `now`, and return each cluster's finish time."""
        count = len(self.stages)
        self._running = [_StageState(stage, count, self.micro_batches, now) for stage in range(count)]
        self._done = [{} for _ in range(count)]
        self._heap, self._seen, self._visited = [], {}, {}
        self._advance(list(range(count)))
        heap, running, (queue, background) = self._heap, self._running, self.links.free
        shared_until_s = float(background.max())
        add, maximum, latest = np.add, np.maximum, np.maximum.reduce
        while heap:
            start_s, index = heap[0]
            stage = running[index]
            if stage.may_skip and not stage.exchange and self._skip(start_s, index):
                continue
            heappop(heap)
            # An in-place version of `Links.exchange`, followed by the compute up to the next exchange.
            serial, latency, overlapped, following = stage.events[stage.exchange]
            clock = stage.clock
            maximum(queue, stage.column, out=queue)
            if start_s < shared_until_s:
                add(queue, np.minimum(serial, maximum(0.0, background - queue)), out=queue)
            add(queue, serial, out=queue)
            arrived = latest(queue + latency)
            add(clock, overlapped, out=clock)
            maximum(clock, arrived, out=clock)
            stage.exchange += 1
            if stage.exchange == len(stage.events):
                stage.exchange = 0
                stage.layers -= 1
            if stage.layers:
                add(clock, following, out=clock)
                heappush(heap, (min(clock.tolist()), index))
            else:
                self._advance(self._end(index))
        ended = np.asarray(maximum.reduce([stage.clock for stage in running]))
        for state, seen in self._visited.items():
            waits, sent = self.waits - seen.waits, self.links.sent - seen.sent
            self._remainders[state] = _Remainder(ended - seen.start_s, queue - seen.start_s, waits, sent)
        return ended

    def _advance(self, indices: list[int]) -> None:
        """Advance the given pipeline stages until each reaches an all-to-all or must wait for an adjacent stage."""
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
                stage.may_skip = work.layers >= _MIN_LAYERS_TO_SKIP or (
                    direction == "F" and index == self._first
                )
                stage.clock += work.exchanges[0].before.seconds
                heappush(self._heap, (min(stage.clock.tolist()), index))
            else:
                indices += self._end(index)

    def _end(self, index: int) -> list[int]:
        """Finish the current forward or backward pass of pipeline stage `index`.

        Returns the indices of the stages that may now continue: this stage and any neighbour that needs its output.
        """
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

    def _skip(self, start_s: float, index: int) -> bool:
        """Fast-forward the simulation over micro-batches or layers whose timing repeats.

        Called when pipeline stage `index` reaches a layer's first all-to-all, at time `start_s`. Returns whether
        anything was skipped.
        """
        stage = self._running[index]
        direction, _ = stage.program[stage.position]
        work = self.stages[index][direction]
        if direction == "F" and stage.layers == work.layers and index == self._first:
            state = self._state(start_s)
            if self._skip_rest(start_s, state) or self._skip_steady_state(start_s, state):
                return True
        return work.layers >= _MIN_LAYERS_TO_SKIP and self._skip_layers(start_s, index)

    def _skip_layers(self, start_s: float, index: int) -> bool:
        """Fast-forward the simulation over layers that repeat the timing of earlier layers.

        No pipeline stage is moved past the end of its current forward or backward pass. Returns whether any layers were
        skipped.
        """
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
        times = min((now - 1) // stride for now, stride in zip(left, passed, strict=True) if stride)
        times = min(times, self._skippable_periods(start_s, period_s))
        if times < 1:
            return False
        for stage, stride in zip(running, passed, strict=True):
            if stage.layers:
                stage.clock += times * period_s
                stage.layers -= times * stride
        self._shift(times * period_s)
        return True

    def _state(self, start_s: float) -> tuple[object, ...]:
        """Return a hashable key that describes the progress of the whole simulated pipeline.

        Times are relative to `start_s`, and micro-batch numbers are relative to the micro-batch that starts then. A
        repeating pattern therefore produces equal keys.
        """
        running, first = self._running, self._running[self._first]
        _, batch = first.program[first.position]
        waiting = [
            (stage, direction, number, value)
            for stage, done in enumerate(self._done)
            for (direction, number), value in done.items()
        ]
        return (
            *((stage.position - first.position, stage.exchange, stage.layers) for stage in running),
            *((stage, direction, number - batch) for stage, direction, number, _ in waiting),
            *(ticks(np.maximum(0.0, value + self.hop_s - start_s)) for *_, value in waiting),
            self._view(start_s),
        )

    def _skip_rest(self, start_s: float, state: tuple[object, ...]) -> bool:
        """Finish simulating this step from a cached result, if there is one.

        A result is cached if an earlier step reached the same simulator `state` at the same micro-batch. Returns
        whether the cache was used.
        """
        links, position = self.links, self._running[self._first].position
        if links.free[1].max() > start_s:
            return False
        waits = self._waits_until(start_s)
        rest = self._remainders.get((position, *state))
        if rest is None:
            self._visited[position, *state] = _Snapshot(start_s, (), waits, links.sent.copy())
            return False
        for stage in self._running:
            stage.clock = start_s + rest.ended_s
        links.free[0][:] = start_s + rest.free_s
        links.sent += rest.sent
        self.waits = waits + rest.waits
        self._heap.clear()
        return True

    def _skip_steady_state(self, start_s: float, state: tuple[object, ...]) -> bool:
        """Fast-forward the simulation over repeating micro-batches in the 1F1B steady state.

        Micro-batches repeat if the simulator's current `state` already occurred in this step. Returns whether any were
        skipped.
        """
        running, first, links = self._running, self._running[self._first], self.links
        if not all(stage.steady_start <= stage.position < stage.steady_end for stage in running):
            return False
        seen, waits = self._seen.get(state), self._waits_until(start_s)
        self._seen[state] = _Snapshot(start_s, (first.position,), waits, links.sent.copy())
        if seen is None:
            return False
        period_s, moved = start_s - seen.start_s, first.position - seen.counts[0]
        # Stay within the steady state: every stage has already started, or is waiting for, its current pass.
        times = min((stage.steady_end - 1 - stage.position) // moved for stage in running)
        times = min(times, self._skippable_periods(start_s, period_s))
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
        """Return a counter for measuring the pipeline stages' wait time between two simulated times.

        Read the counter at two times `start_s` with the same simulator state, and subtract the readings. A single
        reading is not meaningful.

        `self.waits` covers only finished forward and backward passes. This counter adds the elapsed time of unfinished
        passes, which can differ between the two readings.
        """
        begun = [stage.begun_s / len(stage.clock) - start_s for stage in self._running if stage.layers]
        return self.waits - sum(begun)

    def _view(self, start_s: float) -> bytes:
        """Return a key for detecting when the simulation's timing repeats.

        The key records how long after `start_s` each pipeline stage and each link becomes free. It also records which
        links carry a transfer that overlaps with training.
        """
        queue, background = self.links.free
        clocks = np.array([stage.clock for stage in self._running])
        return b"".join(
            (
                ticks(np.maximum(0.0, clocks - start_s)),
                ticks(np.maximum(0.0, queue - start_s)),
                (background > start_s).tobytes(),
            )
        )

    def _skippable_periods(self, start_s: float, period_s: float) -> int:
        """Return how many repetitions of a timing pattern the simulator can safely skip.

        Each repetition lasts `period_s`. Skipping must stop before any ongoing background transfer ends, because the
        freed bandwidth changes the timing.
        """
        queue, background = self.links.free
        shared = background[background > start_s]
        if not shared.size:
            return self.micro_batches + sum(stage.layers for stage in self._running)
        latest_s = max(float(queue.max()), *(float(stage.clock.max()) for stage in self._running))
        return int((float(shared.min()) - self._longest_s - latest_s) // period_s) - 1

    def _shift(self, seconds: float) -> None:
        self.links.free[0] += seconds
        self._heap[:] = [(start_s + seconds, index) for start_s, index in self._heap]
        self._seen.clear()


_NOTHING = np.zeros(0)


def _events(work: Pass) -> list[tuple[np.ndarray, ...]]:
    following = [exchange.before.seconds for exchange in work.exchanges[1:]]
    if work.exchanges:
        following.append(work.tail.seconds + work.exchanges[0].before.seconds)
    return [
        (exchange.messages.serial_s, exchange.messages.latency_s, exchange.overlapped.seconds, then)
        for exchange, then in zip(work.exchanges, following, strict=True)
    ]


def _sent(work: Pass) -> np.ndarray:
    """Return the all-to-all traffic of one forward or backward pass.

    Entry [i, j] of the result is the number of bytes that cluster i sends to cluster j.
    """
    return np.asarray(work.layers * sum((exchange.messages.size for exchange in work.exchanges), np.zeros(1)))
