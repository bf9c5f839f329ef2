"""What tokens may take of the links: `experts.link_bytes` and `experts.link_share`.

Between two clusters there is one price: what a token's trip must be worth (see `TokenDropper`). Each cluster tells
with every verdict what it has sent, and what all its trips were worth, taken or not. A verdict is the same everywhere,
and so are the prices that follow: such that of the last step's trips the allowed part would have been taken. What
steps have taken too much all the same, as the first does, is a debt that the next ones pay back.
"""

from __future__ import annotations

import time
from collections import deque
from itertools import combinations

import numpy as np
import numpy.typing as npt

from moe_fragment.checkpoint.progress import Progress
from moe_fragment.experts.token_dropping import BINS, EDGES, TokenDropper
from moe_fragment.fabric import Fabric, VoteResult
from moe_fragment.models.fragmented import Fragmented
from moe_fragment.settings.sections import ExpertsConfig
from moe_fragment.topology import Topology

_CHANNELS = ("dispatch", "combine")
_MOST = 0.999
"""Highest price: a token that has no expert elsewhere travels at any."""
_PULL = 0.7
"""How much of the way to the right price is gone at once: one step's trips are a sample."""
_FACTOR = 10.0
"""What the number of trips changes by at most, from one step to the next."""
_PAYBACK = 10
"""Steps over which a debt is spread."""
_DEBTS = (-1.0, 5.0)
"""Least and most that is carried on: a step aims at half of its budget at least, and a tenth more at most."""


class Budget:
    """Of one rank; everything that it decides is the same on all ranks.

    Args:
        config: has the limits.
        topology: of the fleet.
        fabric: counts what is sent.
        fragmented: the model, whose tokens are to keep to it.
        position: has the prices.
    """

    def __init__(
        self,
        config: ExpertsConfig,
        topology: Topology,
        fabric: Fabric,
        fragmented: Fragmented,
        position: Progress,
    ) -> None:
        self._config, self._topology, self._fabric = config, topology, fabric
        self._position = position
        self._thrift = TokenDropper(fabric.clusters, fabric.cluster)
        fragmented.enable_token_dropping(self._thrift)
        self._sent_before: dict[int, int] = {}
        self._began_s: deque[float] = deque(maxlen=config.exchange_every + 1)
        """Of the last steps; tokens have travelled in one of them, which takes longer than the others."""
        self._dear: tuple[str, ...] = ()
        """Pairs whose budget is not met at the highest price."""
        self._said: tuple[str, ...] = ()

    def price(self, cluster: int) -> float:
        """Of this cluster's trips to another one."""
        return self._position.prices.get(self._pair(self._fabric.cluster, cluster), 0.0)

    def _pair(self, one: int, other: int) -> str:
        return " ".join(self._topology.names[at] for at in sorted((one, other)))

    def begin(self) -> None:
        """A step, or another try of it."""
        self._began_s.append(time.monotonic())
        self._sent_before = self._fabric.meter.sent(_CHANNELS)
        own = self._fabric.cluster
        self._thrift.set_thresholds(
            [0.0 if other == own else self.price(other) for other in range(self._fabric.clusters)]
        )

    def numbers(self) -> list[float]:
        """What this rank adds to its cluster's part of the verdict: how long a step takes, what was sent to each
        cluster in this one, and the worths of trips.
        """
        sent = self._fabric.meter.sent(_CHANNELS)
        bytes_C = [
            sent.get(peer, 0) - self._sent_before.get(peer, 0) for peer in range(self._fabric.clusters)
        ]
        worths: list[int] = self._thrift.histogram().flatten().tolist()
        mean_s = (self._began_s[-1] - self._began_s[0]) / max(1, len(self._began_s) - 1)
        return [mean_s / self._fabric.local_ranks, *bytes_C, *worths]

    def hear(self, verdict: VoteResult, first: int) -> None:
        """Set the prices of the next step, after one that counts.

        Args:
            verdict: of the step.
            first: where `numbers` begin in what each cluster said.
        """
        clusters = self._fabric.clusters
        said = {cluster: verdict.values_CV[cluster][first:] for cluster in verdict.present}
        last_s = max(numbers[0] for numbers in said.values())
        if not last_s and self._config.link_share is not None:  # nobody knows yet what the budget is
            return
        dear = []
        for one, other in combinations(verdict.present, 2):
            taken = max(
                said[source][1 + target] / self._allowed(source, target, last_s)
                for source, target in ((one, other), (other, one))
            )
            worths_B = np.sum(
                [
                    said[source][1 + clusters + target * BINS :][:BINS]
                    for source, target in ((one, other), (other, one))
                ],
                axis=0,
            )
            if not worths_B.any():  # tokens have stayed
                continue
            pair = self._pair(one, other)
            prices, debts = self._position.prices, self._position.debts
            debts[pair] = next_debt(debts.get(pair, 0.0), taken)
            price = prices[pair] = next_price(worths_B, prices.get(pair, 0.0), taken, debts[pair])
            if price == _MOST and taken > 1:
                dear.append(pair.replace(" ", " and "))
        self._dear = tuple(dear)

    def _allowed(self, source: int, target: int, last_s: float) -> float:
        """Bytes from one cluster to another in a step in which tokens travel."""
        if self._config.link_bytes is not None:
            each: float = self._config.link_bytes
        else:
            assert self._config.link_share is not None
            names = self._topology.names
            each = self._config.link_share * last_s
            each *= self._topology.link(names[source], names[target]).bandwidth_bytes_per_s
        return max(1.0, each * self._config.exchange_every)

    def complaint(self) -> str:
        """What there is to say that has not been said."""
        news, self._said = [pair for pair in self._dear if pair not in self._said], self._dear
        if not news:
            return ""
        return (
            f"between {' and between '.join(news)} tokens take more than they may: those that still travel have no "
            "expert in their own cluster"
        )


def next_debt(debt: float, taken: float) -> float:
    """What is owed after a step that has taken so many times its budget."""
    return float(np.clip(debt + taken - 1, *_DEBTS))


def next_price(worths_B: npt.NDArray, price: float, taken: float, debt: float = 0.0) -> float:
    """The price at which the right part of these trips would have been taken.

    Args:
        worths_B: how many trips there were, by worth.
        price: what they had to be worth.
        taken: bytes that they took, over those that they may take.
        debt: see `next_debt`.
    """
    taken /= 1 - debt / _PAYBACK
    trips = float(worths_B.sum())
    above = trips - np.concatenate([[0.0], np.cumsum(worths_B)])
    now = float(np.interp(price, EDGES, above)) + trips / 1e3
    wanted = now / min(max(taken, 1 / _FACTOR), _FACTOR) ** _PULL
    if wanted >= trips:
        return 0.0
    # `above` falls from all trips to none.
    return min(_MOST, float(np.interp(-wanted, -above, EDGES)))
