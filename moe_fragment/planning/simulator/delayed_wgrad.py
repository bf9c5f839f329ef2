"""Simulates delaying the experts' weight-gradient computation to hide communication time.

Micro-batches are first simulated without this computation. The delayed work then fills the time spent waiting for
communication after the first forward pass.

Work that is still pending after the backward pass overlaps with the trunk's all-reduce. The `experts.delay_wgrad`
setting limits how many layers may be pending. Work beyond that limit lengthens the step.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.simulator.links import Links
from moe_fragment.planning.simulator.passes import Pass, Work, passes
from moe_fragment.planning.simulator.reference import ReferenceEngine
from moe_fragment.planning.simulator.traffic import LayerTraffic

DEFERRED_SHARE = 0.45
"""Fraction of the experts' estimated weight-gradient time that can be delayed. The estimate, a share of compute time by
FLOPs, includes overhead, but only matmuls can be delayed. Measured on a CPU with the model of
`benchmarks.experts.slow_links`."""
_EMPTY_PASS = Pass(before=Work(), layers=0, exchanges=(), tail=Work(), after=Work())


def without_wgrad(traffic: LayerTraffic) -> LayerTraffic:
    """Subtract the delayable weight-gradient computation from the experts' compute times.

    `traffic` holds an MoE layer's estimated communication and compute costs. A modified copy is returned.
    """
    kept = np.array([[1.0], [1.0], [1 - DEFERRED_SHARE]])
    return replace(
        traffic,
        own_rows_s=traffic.own_rows_s * kept,
        guest_rows_s=traffic.guest_rows_s * kept,
        home_rows_s=traffic.home_rows_s * kept,
    )


class DelayedWgrad:
    """Simulates when the experts' delayed weight gradients are computed within one training step.

    Pass `exchanges=True` if the step sends tokens to experts on other clusters.
    """

    def __init__(self, traffic: LayerTraffic, candidate: Candidate, fleet: Fleet, *, exchanges: bool) -> None:
        rows_s = traffic.own_rows_s + traffic.guest_rows_s if exchanges else traffic.home_rows_s
        layer_s = DEFERRED_SHARE * rows_s[2]
        self._all_s = candidate.micro_batches * traffic.layers[0][1] * layer_s
        self._most_s = candidate.delay_wgrad * layer_s
        links = Links(fleet, None)
        (stage,) = passes(without_wgrad(traffic), candidate, links, exchanges=exchanges)
        first_s = ReferenceEngine([{**stage, "B": _EMPTY_PASS}], 1, links, traffic.hop_s).run(
            np.zeros_like(layer_s)
        )
        forward_s = stage["F"].compute_s
        backward_s = stage["B"].compute_s
        self._unfilled_s = first_s - forward_s + candidate.micro_batches * (forward_s + backward_s)

    def split(self, took_s: np.ndarray) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Split the delayed weight-gradient computation into three parts, by when it runs.

        `took_s` is each cluster's time for all micro-batches, excluding the delayed computation.

        Returns three arrays of seconds per cluster. The first part runs while waiting for communication. The second
        part lengthens the backward pass. The third part runs after the backward pass.
        """
        filled_s = np.clip(took_s - self._unfilled_s, 0.0, self._all_s)
        left_s = np.minimum(self._all_s - filled_s, self._most_s)
        return filled_s, self._all_s - filled_s - left_s, left_s
