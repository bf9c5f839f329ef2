"""Simulates every event of a step's micro-batches, for traces and as the reference for `fast.py`.

Each pipeline stage is a generator that yields before a cross-cluster all-to-all, so that stages use the links in
chronological order.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np

from moe_fragment.planning.simulator.links import Links
from moe_fragment.planning.simulator.passes import DIRECTION_NAMES, Pass, PassDirection, schedule_1f1b
from moe_fragment.planning.simulator.trace import Trace


class ReferenceEngine:
    """Simulates a 1F1B pipeline schedule, one event at a time.

    Each cluster runs its own pipeline. `hop_s[c]` is the time in seconds to pass a micro-batch from one stage to the
    next within cluster c.
    """

    def __init__(
        self,
        stages: Sequence[dict[PassDirection, Pass]],
        micro_batches: int,
        links: Links,
        hop_s: np.ndarray,
        trace: Trace | None = None,
    ) -> None:
        self.stages, self.micro_batches, self.links = stages, micro_batches, links
        self.hop_s, self.trace = hop_s, trace
        self.waits = 0.0
        """Seconds spent waiting, averaged over clusters and summed over stages."""
        self._clocks: list[np.ndarray] = []
        self._done: dict[tuple[PassDirection, int, int], np.ndarray] = {}

    def run(self, now: np.ndarray) -> np.ndarray:
        """Run all micro-batches from the per-cluster start times `now`, and return each cluster's finish time."""
        self._clocks = [now.copy() for _ in self.stages]
        self._done = {}
        running = {stage: self._stage(stage) for stage in range(len(self.stages))}
        ready = dict.fromkeys(running, 0.0)
        waiting: set[int] = set()
        while running:
            stage = min(running.keys() - waiting, key=lambda stage: (ready[stage], stage))
            passed = len(self._done)
            clock = next(running[stage], None)
            if clock is None:
                del running[stage]
            if clock != np.inf or len(self._done) > passed:
                waiting.clear()  # This progress may have unblocked a neighbour.
            if clock == np.inf:
                waiting.add(stage)
            elif clock is not None:
                ready[stage] = clock
        return np.asarray(np.maximum.reduce(self._clocks))

    def _stage(self, stage: int) -> Iterator[float]:
        """Simulate the forward and backward passes of one pipeline stage.

        The generator yields the simulated time before each all-to-all, so that the caller can advance the stages in
        chronological order. It yields `inf` while waiting for input from an adjacent stage.
        """
        count, clocks = len(self.stages), self._clocks
        for direction, batch in schedule_1f1b(stage, count, self.micro_batches):
            source = stage - 1 if direction == "F" else stage + 1
            if 0 <= source < count:
                while (direction, batch, source) not in self._done:
                    yield np.inf
                clocks[stage] = np.maximum(clocks[stage], self._done[direction, batch, source] + self.hop_s)
            begun = clocks[stage]
            yield from self._pass(stage, self.stages[stage][direction])
            if self.trace is not None:
                self.trace.work(f"{DIRECTION_NAMES[direction]} {batch}", stage, begun, clocks[stage])
            self._done[direction, batch, stage] = clocks[stage]

    def _pass(self, stage: int, work: Pass) -> Iterator[float]:
        now = work.before.run(self._clocks[stage], stage, self.trace)
        for _ in range(work.layers):
            for exchange in work.exchanges:
                now = exchange.before.run(now, stage, self.trace)
                yield float(now.min())
                arrived = self.links.exchange(now, exchange.messages, exchange.name)
                worked = exchange.overlapped.run(now, stage, self.trace)
                self.waits += float(np.maximum(0.0, arrived - worked).mean())
                now = np.maximum(arrived, worked)
            now = work.tail.run(now, stage, self.trace)
        self._clocks[stage] = work.after.run(now, stage, self.trace)
