"""Simulates cross-cluster pipeline parallelism: one 1F1B schedule over the stages of all clusters.

Activations and gradients are sent asynchronously. Stages upstream of a slow link can run extra forward passes during
warm-up to hide the transfer time. Under 1F1B, a stage runs one warm-up pass for each stage after it. The simulator
therefore adds n passes by counting each link between clusters as n additional stages.
"""

from __future__ import annotations

import numpy as np

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.simulator.links import Links
from moe_fragment.planning.simulator.passes import DIRECTION_NAMES, Pass, PassDirection, schedule_1f1b
from moe_fragment.planning.simulator.traffic import LayerTraffic


class PipelineEngine:
    """Simulates one step's micro-batches in a cross-cluster pipeline.

    Args:
        stages: the cost of each stage's forward and backward pass, in pipeline order.
        traffic: gives the size and time of the transfers between stages.
    """

    def __init__(
        self,
        stages: list[dict[PassDirection, Pass]],
        candidate: Candidate,
        links: Links,
        traffic: LayerTraffic,
    ) -> None:
        self.links = links
        self._traffic = traffic
        self._stages = stages
        self._owner = [cluster for cluster, count in enumerate(candidate.stages_C) for _ in range(count)]
        places = [stage + owner * candidate.warmup_micro_batches for stage, owner in enumerate(self._owner)]
        self._programs = [schedule_1f1b(place, places[-1] + 1, candidate.micro_batches) for place in places]
        self._work_s = [
            {direction: float(work.compute_s[owner]) for direction, work in stage.items()}
            for stage, owner in zip(stages, self._owner, strict=True)
        ]

    def run(self, now: np.ndarray) -> tuple[np.ndarray, float]:
        """Simulate all micro-batches of one training step.

        `now` holds each cluster's start time. Return each cluster's finish time, and the total seconds that pipeline
        stages waited for their inputs.
        """
        owner = self._owner
        clocks = [float(now[cluster]) for cluster in self._owner]
        waits = 0.0
        position = [0] * len(owner)
        arrived: dict[tuple[PassDirection, int, int], float] = {}
        runnable = list(range(len(owner)))
        while runnable:
            stage = runnable.pop()
            while position[stage] < len(self._programs[stage]):
                direction, batch = self._programs[stage][position[stage]]
                source, target = (stage - 1, stage + 1) if direction == "F" else (stage + 1, stage - 1)
                if 0 <= source < len(owner):
                    arrival = arrived.pop((direction, batch, stage), None)
                    if arrival is None:
                        break
                    waits += max(0.0, arrival - clocks[stage])
                    clocks[stage] = max(clocks[stage], arrival)
                clocks[stage] = self._compute(stage, direction, batch, clocks[stage])
                position[stage] += 1
                if 0 <= target < len(owner):
                    arrived[direction, batch, target] = self._hop(
                        stage, target, "activations" if direction == "F" else "gradients", clocks[stage]
                    )
                    runnable.append(target)
        ends = now.copy()
        for cluster, clock in zip(owner, clocks, strict=True):
            ends[cluster] = max(ends[cluster], clock)
        return ends, waits

    def _hop(self, stage: int, target: int, name: str, start: float) -> float:
        link = self._owner[stage], self._owner[target]
        if link[0] == link[1]:
            return start + float(self._traffic.hop_s[link[0]])
        other = 2 * link[0] - link[1]  # The opposite neighbour shares this cluster's egress.
        concurrent = (other,) if 0 <= other < len(self._traffic.hop_s) else ()
        return self.links.send(
            start, link, self._traffic.boundary[target < stage], name, side=False, concurrent=concurrent
        )

    def _compute(self, stage: int, direction: PassDirection, batch: int, start: float) -> float:
        """Simulate a stage's forward or backward pass for micro-batch `batch`, and return the finish time."""
        if self.links.trace is None:
            return start + self._work_s[stage][direction]
        mask = np.arange(len(self._traffic.hop_s)) == self._owner[stage]
        now = start * mask
        for name, seconds in self._stages[stage][direction].parts():
            self.links.trace.work(name, stage, now, now + seconds * mask)
            now = now + seconds * mask
        self.links.trace.work(f"{DIRECTION_NAMES[direction]} {batch}", stage, start * mask, now)
        return float(now.max())
