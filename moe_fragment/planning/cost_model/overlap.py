"""Simulates compute utilisation as in the Streaming DiLoCo paper (arXiv:2501.18512).

The `plan --check` command uses this module to reproduce published results.

All layers take the same time, and the backward pass takes twice as long as the forward pass. After a layer's backward
pass, its all-reduce is queued on a single FIFO link. The layer's next forward pass waits for the result. The
`streaming_overlap` strategy postpones that wait by one step.

Latency, jitter, stragglers, heterogeneous clusters and link sharing are not modelled.
"""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import dataclass
from typing import Literal

OverlapStrategy = Literal["dp", "diloco", "streaming", "streaming_overlap"]

WIRE_BITS_PER_BIT = 12.75 / 16
"""Calibration factor from payload size to transmitted size, which the Streaming DiLoCo paper does not state.

This is the smallest multiple of 0.25 / 16 that reproduces all 75 rows of that paper's Table 4 to within one point of
its bandwidth grid. Larger values fail to reproduce some rows of Table 6 in arXiv:2503.09799.
"""

_ROUNDS = 3
_STEPS = 20
_FASTEST_BITS_PER_S = 1e18


@dataclass(frozen=True, kw_only=True)
class OverlapCase:
    """A model and a sync strategy to simulate over one link."""

    strategy: OverlapStrategy
    """`dp` syncs all layers every step and `diloco` every `sync_every` steps. `streaming` syncs one fragment at
    a time, and `streaming_overlap` also overlaps the transfer with one step (tau = 1)."""
    layers: int
    """Number of equal layers among which parameters and compute are divided."""
    parameters: float
    step_s: float
    """Seconds of compute per step."""
    sync_every: int
    """Steps between two syncs of the same parameter; not used by ``dp``."""
    bits: float
    fragment_layers: int = 1
    """Layers per fragment in the streaming strategies. A fragment's layers are evenly spaced through the model."""

    @property
    def period(self) -> int:
        """The number of steps after which the sync schedule repeats."""
        return 1 if self.strategy == "dp" else self.sync_every

    def due(self) -> dict[int, list[int]]:
        """Return the sync schedule as a mapping from step to the indices of the layers synced in that step.

        The mapping covers one period of the schedule. Layers are listed last to first, as in the backward pass.
        """
        if self.strategy in ("dp", "diloco"):
            return {0: list(reversed(range(self.layers)))}
        fragments = math.ceil(self.layers / self.fragment_layers)
        due: dict[int, list[int]] = defaultdict(list)
        for fragment in range(fragments):
            due[fragment * self.sync_every // fragments] += range(fragment, self.layers, fragments)
        return {step: sorted(layers, reverse=True) for step, layers in due.items()}


def utilisation(plan: OverlapCase, bits_per_s: float) -> float:
    """Return the steady-state fraction of time spent computing, at a link bandwidth of `bits_per_s`."""
    period, due = plan.period, plan.due()
    forward = plan.step_s / 3 / plan.layers
    backward = 2 * forward
    reduction = plan.parameters / plan.layers * plan.bits * WIRE_BITS_PER_BIT / bits_per_s
    grace = 2 if plan.strategy == "streaming_overlap" else 1
    rounds = max(_ROUNDS, math.ceil(_STEPS / period))
    now, link_free = 0.0, 0.0
    waiting: list[tuple[int, int, float]] = []  # (step that needs the result, layer, arrival time)
    starts: list[float] = []
    before = 0
    # Between these steps nothing is sent or awaited.
    eventful = {
        start + step + wait
        for start in range(0, rounds * period, period)
        for step in due
        for wait in (0, grace)
    }
    for step in sorted(eventful | set(range(0, rounds * period, period))):
        now += (step - before) * plan.step_s
        before = step
        if step % period == 0:
            starts.append(now)
        needed = [(layer, arrival) for needed, layer, arrival in waiting if needed <= step]
        waiting = [entry for entry in waiting if entry[0] > step]
        now = max([now, *(arrival - layer * forward for layer, arrival in needed)])
        for layer in due.get(step % period, ()):
            done = now + plan.layers * forward + (plan.layers - layer) * backward
            link_free = max(link_free, done) + reduction
            waiting.append((step + grace, layer, link_free))
    # Skip the warm-up rounds, and the last round, whose transfers are still in flight.
    first, last = rounds // 2, rounds - 1
    return period * plan.step_s * (last - first) / (starts[last] - starts[first])


def bandwidth_for(plan: OverlapCase, target: float) -> float:
    """Find by bisection the bits/s at which utilisation reaches `target`. Return `inf` if no link is fast enough."""
    low, high = 1.0, _FASTEST_BITS_PER_S
    if not utilisation(plan, high) >= target:  # also when the numbers overflow to NaN
        return math.inf
    while high / low > 1 + 1e-6:
        middle = math.sqrt(low * high)
        low, high = (low, middle) if utilisation(plan, middle) >= target else (middle, high)
    return high


def outer_utilisation(compute_s: float, communication_s: float) -> float:
    """Return the fraction of time spent computing if compute and communication alternate without overlap.

    This reproduces INTELLECT-1 (arXiv:2412.01152, Table 2) and Covenant-72B (arXiv:2603.08163).
    """
    return compute_s / (compute_s + communication_s)
