"""A step's micro-batches, event by event: the reference for ``fast.py``, and what a trace shows.

Every stage is a process that stops before each exchange, so that exchanges of several stages take their links in order
of time.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np

from moe_fragment.planning.simulator.links import Links
from moe_fragment.planning.simulator.passes import DIRECTION_NAMES, Pass, PassDirection, schedule_1f1b
from moe_fragment.planning.simulator.trace import Trace


class ReferenceEngine:
    """One run of all stages.

    Args:
        stages: what each does, forward and backward.
        micro_batches: through them.
        links: between clusters; their queues move.
        trace: gets a span per pass; None for none.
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
        """Seconds of the mean cluster, summed over stages."""
        self._clocks: list[np.ndarray] = []
        self._done: dict[tuple[PassDirection, int, int], np.ndarray] = {}

    def run(self, now: np.ndarray) -> np.ndarray:
        """[C] when the last stage is done, if all begin at ``now``."""
        self._clocks = [now.copy() for _ in self.stages]
        self._done = {}
        running = {stage: self._stage(stage) for stage in range(len(self.stages))}
        ready = dict.fromkeys(running, 0.0)
        waiting: set[int] = set()
        while running:
            stage = min(running.keys() - waiting, key=lambda stage: (ready[stage], stage))
            passed = len(self._done)
            at = next(running[stage], None)
            if at is None:
                del running[stage]
            if at != np.inf or len(self._done) > passed:
                waiting.clear()  # what it did may be what a neighbour waits for
            if at == np.inf:
                waiting.add(stage)
            elif at is not None:
                ready[stage] = at
        return np.asarray(np.maximum.reduce(self._clocks))

    def _stage(self, stage: int) -> Iterator[float]:
        """Run a stage; yields when it could go on: before each exchange, and ``inf`` while a neighbour is not ready."""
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
            for each in work.exchanges:
                now = each.before.run(now, stage, self.trace)
                yield float(now.min())
                arrived = self.links.exchange(now, each.messages, each.name)
                worked = each.beside.run(now, stage, self.trace)
                self.waits += float(np.maximum(0.0, arrived - worked).mean())
                now = np.maximum(arrived, worked)
            now = work.tail.run(now, stage, self.trace)
        self._clocks[stage] = work.after.run(now, stage, self.trace)
