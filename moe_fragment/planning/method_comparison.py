"""The methods that people know, side by side at one H: how busy each keeps a fleet, and what it needs of the links.

A search says which way is best. This answers the other question, that of the DiLoCo simulators: compute utilisation of
every method over the bandwidth between clusters. Each has the wire format its authors use and the best layout that the
search finds inside clusters; delays, unequal clusters and exchanges of experts are in it, as in every prediction.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace

import numpy as np

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.result import SYNCHRONOUS
from moe_fragment.planning.search.search import Search, with_stage_rails
from moe_fragment.planning.search.strategies import FRAGMENTS
from moe_fragment.planning.simulator import Prediction, predict
from moe_fragment.settings.sections import ExchangeMode
from moe_fragment.settings.strategies import STRATEGIES, StrategyName


@dataclass(frozen=True, kw_only=True)
class Method:
    """A strategy with a placement of the experts."""

    strategy: StrategyName
    exchange: ExchangeMode = "local"
    pinned: bool = False
    """Every expert in one cluster only; otherwise every cluster has all of them."""
    codec: str = "fp32"
    """How trunk contributions are encoded."""

    def at(self, every: int, settled: Candidate, layers: int) -> Candidate:
        """The method as a candidate with a sync each ``every`` steps, in as many fragments as the search's first that
        fit."""
        known = STRATEGIES[self.strategy]
        if not known.has_local_steps:
            return replace(settled, codec=self.codec)
        found = replace(settled, strategy=self.strategy, every=every, codec=self.codec)
        if known.uses_fragments:
            fragments = max(1, min(FRAGMENTS[0], layers, every - 1))
            found = replace(found, fragments=fragments, overlap=int(every > 1))
        return found


METHODS: Mapping[str, Method] = {
    SYNCHRONOUS: Method(strategy="allreduce", codec="bf16"),
    STRATEGIES["diloco"].label: Method(strategy="diloco"),
    STRATEGIES["streaming_diloco"].label: Method(strategy="streaming_diloco", codec="fp4"),
    "token dispatch (DiLoCo)": Method(strategy="diloco", exchange="tokens", pinned=True),
    "local routing (streaming)": Method(strategy="streaming_diloco", pinned=True, codec="fp4"),
}
"""Methods by name. The first three copy all experts to every cluster; in the others each lives in one."""


def choose_layouts(job: Job, fleet: Fleet) -> dict[str, Candidate]:
    """Placement, batches and layout of every method that fits the memory of the whole fleet; no links are looked at."""
    search = Search(job, fleet, "fastest", lambda candidate: True)
    starts = list(search.placements(fleet))
    known: dict[tuple[str, bool], Candidate | None] = {}
    for method in METHODS.values():
        place = method.exchange, method.pinned
        if place not in known:
            start = next((one for one in starts if _matches_placement(one, method)), None)
            known[place] = None if start is None else next(search.settled(fleet, start), None)
    return {
        name: settled
        for name, method in METHODS.items()
        if (settled := known[method.exchange, method.pinned]) is not None
    }


def _matches_placement(start: Candidate, method: Method) -> bool:
    pinned = any(start.pinned)
    return (start.exchange, start.exchange_every) == (method.exchange, 1) and (
        pinned and not start.replicated if method.pinned else not pinned
    )


def utilisation(found: Prediction) -> float:
    """Compute utilisation, 0 to 1, as simulators of DiLoCo count it: collectives inside a cluster are compute.

    `Prediction.compute_utilisation` leaves those out.
    """
    return min(1.0, found.compute_utilisation + found.terms["local"] / found.step_s)


def utilisation_at(job: Job, fleet: Fleet, candidate: Candidate, bytes_per_s: float) -> float:
    """The `utilisation` with that rate on the slowest path."""
    return utilisation(predict(job, with_stage_rails(fleet, candidate).at(bytes_per_s), candidate))


def required_bandwidth(rates: np.ndarray, used: np.ndarray, target: float) -> float:
    """Bytes per second at which a curve of `utilisation_at` reaches ``target``, between its points by their logarithms.

    ``inf`` if it does not up to the last rate; the first rate if it has there.
    """
    reached = np.flatnonzero(used >= target)
    if not reached.size:
        return math.inf
    place = int(reached[0])
    if place == 0:
        return float(rates[0])
    below, above = float(used[place - 1]), float(used[place])
    part = (target - below) / (above - below)
    return float(rates[place - 1] * (rates[place] / rates[place - 1]) ** part)
