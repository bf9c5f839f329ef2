"""The strategy `pipeline`: layers split over the clusters in order, so that 1F1B runs over all clusters' stages.

Hidden vectors, and their gradients on the way back, go from a cluster's last stage to the next one's first, message by
message; a sender goes on at once. A link counts as so many stages as it has cover (`planning/pipeline_partition.py`).
"""

from __future__ import annotations

import numpy as np

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.simulator.links import Links
from moe_fragment.planning.simulator.passes import DIRECTION_NAMES, Pass, PassDirection, schedule_1f1b
from moe_fragment.planning.simulator.trace import Trace


class PipelineEngine:
    """One run of all stages of all clusters.

    Args:
        stages: what each does, forward and backward; those of the first cluster first.
        candidate: has the stages of each cluster, micro-batches and cover.
        links: between clusters; their queues move.
        hop_s: [C] from a stage to the next of the same cluster.
        handed: bytes of one micro-batch from a cluster to the next, and back.
        trace: gets a span per pass and message; None for none.
    """

    def __init__(
        self,
        stages: list[dict[PassDirection, Pass]],
        candidate: Candidate,
        links: Links,
        hop_s: np.ndarray,
        handed: tuple[float, float],
        trace: Trace | None = None,
    ) -> None:
        self.links, self.hop_s, self.handed, self.trace = links, hop_s.tolist(), handed, trace
        self._stages = stages
        self._home = [cluster for cluster, count in enumerate(candidate.stages_C) for _ in range(count)]
        places = [stage + home * candidate.cover for stage, home in enumerate(self._home)]
        self._programs = [schedule_1f1b(place, places[-1] + 1, candidate.micro_batches) for place in places]
        self._work_s = [
            {way: float(work.compute_s[home]) for way, work in stage.items()}
            for stage, home in zip(stages, self._home, strict=True)
        ]

    def run(self, now: np.ndarray) -> tuple[np.ndarray, float]:
        """[C] when each cluster is done if it begins at ``now``, and seconds that stages waited, summed over them."""
        home, clocks = self._home, [float(now[cluster]) for cluster in self._home]
        waits = 0.0
        position = [0] * len(home)
        arrived: dict[tuple[PassDirection, int, int], float] = {}
        going = list(range(len(home)))
        while going:
            stage = going.pop()
            while position[stage] < len(self._programs[stage]):
                direction, batch = self._programs[stage][position[stage]]
                source, target = (stage - 1, stage + 1) if direction == "F" else (stage + 1, stage - 1)
                if 0 <= source < len(home):
                    at = arrived.pop((direction, batch, stage), None)
                    if at is None:
                        break
                    waits += max(0.0, at - clocks[stage])
                    clocks[stage] = max(clocks[stage], at)
                clocks[stage] = self._compute(stage, direction, batch, clocks[stage])
                position[stage] += 1
                if 0 <= target < len(home):
                    arrived[direction, batch, target] = self._hop(
                        stage, target, "activations" if direction == "F" else "gradients", clocks[stage]
                    )
                    going.append(target)
        ends = now.copy()
        for cluster, clock in zip(home, clocks, strict=True):
            ends[cluster] = max(ends[cluster], clock)
        return ends, waits

    def _hop(self, stage: int, target: int, name: str, start: float) -> float:
        link = self._home[stage], self._home[target]
        if link[0] == link[1]:
            return start + float(self.hop_s[link[0]])
        other = 2 * link[0] - link[1]  # its neighbour on the other side, which it sends to in turns
        beside = (other,) if 0 <= other < len(self.hop_s) else ()
        return self.links.send(start, link, self.handed[target < stage], name, side=False, beside=beside)

    def _compute(self, stage: int, direction: PassDirection, batch: int, start: float) -> float:
        """Compute a pass of a stage; returns when it is done."""
        if self.trace is None:
            return start + self._work_s[stage][direction]
        here = np.arange(len(self.hop_s)) == self._home[stage]
        now = start * here
        for name, seconds in self._stages[stage][direction].parts():
            self.trace.work(name, stage, now, now + seconds * here)
            now = now + seconds * here
        self.trace.work(f"{DIRECTION_NAMES[direction]} {batch}", stage, start * here, now)
        return float(now.max())
