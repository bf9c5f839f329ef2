"""Limits the traffic to and from remote experts by dropping tokens.

The limit is `experts.traffic_budget` or `experts.traffic_budget_fraction`. Each pair of clusters has a dropping
threshold. With a threshold of 0.1, a token skips the remote cluster if that costs less than 10% of the token's routing
weight or router score.

After each step, the clusters share their byte counts and a histogram of these costs. All ranks then move the thresholds
towards the values that would have met the budget. Traffic above the budget, as in the first step, is deducted from the
budget of later steps.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations

import numpy as np
import numpy.typing as npt

from moe_fragment.checkpoint.progress import Progress
from moe_fragment.experts.token_dropping import EDGES, TokenDropper
from moe_fragment.fabric import Fabric
from moe_fragment.models.fragmented import Fragmented
from moe_fragment.settings.sections import ExpertsConfig
from moe_fragment.topology import Topology

_CHANNELS = ("dispatch", "combine")
_MAX_THRESHOLD = 0.999
"""Upper bound of the dropping threshold. A token whose experts are all on one remote cluster is always dispatched."""
_DAMPING = 0.7
"""Exponent that damps each threshold correction, because one step's scores are a noisy sample."""
_MAX_RATIO = 10.0
"""Largest ratio between traffic and budget that one step tries to correct."""
_PAYBACK_STEPS = 10
"""Number of steps over which excess traffic is compensated."""
_DEBT_BOUNDS = (-1.0, 5.0)
"""Bounds of the accumulated excess traffic, in per-step budgets. They keep a step's target at 50-110 % of budget."""


@dataclass(frozen=True)
class TrafficReport:
    """The mean step time, the bytes sent to each cluster, and a histogram of the tokens' scores for each cluster."""

    step_s: float
    bytes_C: Sequence[float]
    scores_CB: Sequence[Sequence[float]]


class TrafficBudget:
    """Adjusts the token dropping thresholds to meet the traffic budget. All ranks compute the same thresholds."""

    def __init__(
        self,
        config: ExpertsConfig,
        topology: Topology,
        fabric: Fabric,
        fragmented: Fragmented,
        progress: Progress,
    ) -> None:
        self._config = config
        self._topology = topology
        self._fabric = fabric
        self._progress = progress
        self._dropper = TokenDropper(fabric.clusters, fabric.cluster)
        fragmented.enable_token_dropping(self._dropper)
        self._sent_before: dict[int, int] = {}
        self._began_s: deque[float] = deque(maxlen=config.exchange_every + 1)
        """Start times of recent steps. They span an `exchange_every` period, since dispatching steps take longer."""
        self._over_budget: tuple[str, ...] = ()
        """Cluster pairs that exceed their budget even at the highest threshold."""
        self._reported: tuple[str, ...] = ()

    def threshold(self, cluster: int) -> float:
        """Return the threshold below which tokens are not sent to `cluster`.

        For example, 0.1 means that a token skips `cluster` if doing so loses less than 10% of the token's routing
        weight. The built-in model compares router scores instead of routing weights.
        """
        return self._progress.prices.get(self._pair(self._fabric.cluster, cluster), 0.0)

    def _pair(self, one: int, other: int) -> str:
        return " ".join(self._topology.names[index] for index in sorted((one, other)))

    def begin(self) -> None:
        """Apply the current token dropping thresholds and start measuring traffic.

        Call this method at the start of every training step, including a retry of a failed step.
        """
        self._began_s.append(time.monotonic())
        self._sent_before = self._fabric.meter.sent(_CHANNELS)
        local = self._fabric.cluster
        self._dropper.set_thresholds(
            [0.0 if other == local else self.threshold(other) for other in range(self._fabric.clusters)]
        )

    def exclude_pause(self, pause_s: float) -> None:
        """Keep an evaluation out of the step time, which would raise a budget that is a fraction of the bandwidth."""
        self._began_s = deque((began_s + pause_s for began_s in self._began_s), self._began_s.maxlen)

    def report(self) -> TrafficReport:
        """Return this rank's measurements of the step. Their sum over the cluster's ranks is sent with the vote."""
        sent = self._fabric.meter.sent(_CHANNELS)
        bytes_C = [sent.get(peer, 0) - self._sent_before.get(peer, 0) for peer in self._fabric.all_clusters]
        mean_s = (self._began_s[-1] - self._began_s[0]) / max(1, len(self._began_s) - 1)
        return TrafficReport(mean_s / self._fabric.local_ranks, bytes_C, self._dropper.histogram().tolist())

    def update(self, reports: Mapping[int, TrafficReport]) -> None:
        """Adjust the token dropping thresholds after a committed step, given each cluster's report by its index."""
        last_s = max(report.step_s for report in reports.values())
        if not last_s and self._config.traffic_budget_fraction is not None:  # the budget needs a step time
            return
        over_budget = []
        for one, other in combinations(reports, 2):
            usage = max(
                reports[source].bytes_C[target] / self._allowed(source, target, last_s)
                for source, target in ((one, other), (other, one))
            )
            scores_B = np.add(reports[one].scores_CB[other], reports[other].scores_CB[one])
            if not scores_B.any():  # this step routed locally
                continue
            pair = self._pair(one, other)
            prices = self._progress.prices
            debts = self._progress.debts
            debts[pair] = next_debt(debts.get(pair, 0.0), usage)
            threshold = prices[pair] = next_threshold(scores_B, prices.get(pair, 0.0), usage, debts[pair])
            if threshold == _MAX_THRESHOLD and usage > 1:
                over_budget.append(pair.replace(" ", " and "))
        self._over_budget = tuple(over_budget)

    def _allowed(self, source: int, target: int, last_s: float) -> float:
        """Return how many bytes of expert traffic cluster `source` may send to cluster `target` in one step.

        If remote experts are used only once every N steps, the result is N times the per-step budget.

        The budget may be configured as a fraction of the link's bandwidth. It is then converted to bytes using
        `last_s`, the recent step time in seconds.
        """
        if self._config.traffic_budget is not None:
            per_step: float = self._config.traffic_budget
        else:
            assert self._config.traffic_budget_fraction is not None
            names = self._topology.names
            per_step = self._config.traffic_budget_fraction * last_s
            per_step *= self._topology.link(names[source], names[target]).bandwidth_bytes_per_s
        return max(1.0, per_step * self._config.exchange_every)

    def new_warning(self) -> str:
        """Return a warning if the traffic between two clusters cannot be reduced to the budget.

        Cluster pairs that were already over budget at the previous call are left out. The result is an empty string if
        there is nothing new to report.
        """
        new_pairs = [pair for pair in self._over_budget if pair not in self._reported]
        self._reported = self._over_budget
        if not new_pairs:
            return ""
        return (
            f"dispatch traffic between {' and between '.join(new_pairs)} exceeds the budget, because the remaining "
            "tokens have no expert in their own cluster; raise the traffic budget"
        )


def next_debt(debt: float, usage: float) -> float:
    """Return the accumulated traffic in excess of the budget after one more step.

    `debt` is the excess so far, and `usage` is the step's traffic. All values are multiples of the per-step budget.
    """
    return float(np.clip(debt + usage - 1, *_DEBT_BOUNDS))


def next_threshold(scores_B: npt.NDArray, threshold: float, usage: float, debt: float = 0.0) -> float:
    """Return the token dropping threshold for the next step.

    Each token has an importance score for a remote cluster. Tokens that score below the threshold are not sent there.
    The threshold moves towards the value that would have met the traffic budget.

    Args:
        scores_B: a histogram of the importance scores in the last step.
        threshold: the current threshold.
        usage: the last step's traffic, as a multiple of the per-step budget.
        debt: the accumulated traffic in excess of the budget, in the same unit.
    """
    usage /= 1 - debt / _PAYBACK_STEPS
    total = float(scores_B.sum())
    above = total - np.concatenate([[0.0], np.cumsum(scores_B)])
    now = float(np.interp(threshold, EDGES, above)) + total / 1e3
    wanted = now / min(max(usage, 1 / _MAX_RATIO), _MAX_RATIO) ** _DAMPING
    if wanted >= total:
        return 0.0
    # `above` decreases, but `np.interp` needs increasing coordinates.
    return min(_MAX_THRESHOLD, float(np.interp(-wanted, -above, EDGES)))
