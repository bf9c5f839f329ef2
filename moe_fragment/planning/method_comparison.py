"""Compares well-known training methods by compute utilisation as a function of bandwidth.

As in the DiLoCo papers' simulators, all methods share one sync interval H. Each uses its authors' codec and the best
intra-cluster parallelism that the search finds. Latency, heterogeneous clusters and expert traffic are included.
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
    """A sync strategy combined with an expert placement."""

    strategy: StrategyName
    exchange: ExchangeMode = "local"
    pinned: bool = False
    """Whether each expert is pinned to one cluster, rather than replicated on all."""
    codec: str = "fp32"
    """Encoding of sync payloads."""

    def at(self, every: int, layout: Candidate, layers: int) -> Candidate:
        """Return a copy of the training configuration `layout` that uses this method's sync strategy and codec.

        `every` is the sync interval in steps. `layers` is the model's layer count, which limits the number of Streaming
        DiLoCo fragments.
        """
        strategy = STRATEGIES[self.strategy]
        if not strategy.has_local_steps:
            return replace(layout, codec=self.codec)
        candidate = replace(layout, strategy=self.strategy, every=every, codec=self.codec)
        if strategy.uses_fragments:
            fragments = max(1, min(FRAGMENTS[0], layers, every - 1))
            candidate = replace(candidate, fragments=fragments, overlap=int(every > 1))
        return candidate


METHODS: Mapping[str, Method] = {
    SYNCHRONOUS: Method(strategy="allreduce", codec="bf16"),
    STRATEGIES["diloco"].label: Method(strategy="diloco"),
    STRATEGIES["streaming_diloco"].label: Method(strategy="streaming_diloco", codec="fp4"),
    "token dispatch (DiLoCo)": Method(strategy="diloco", exchange="tokens", pinned=True),
    "local routing (streaming)": Method(strategy="streaming_diloco", pinned=True, codec="fp4"),
    "frozen replicas (streaming)": Method(
        strategy="streaming_diloco", exchange="replicas", pinned=True, codec="fp4"
    ),
}
"""The compared methods, by display name."""


def choose_layouts(job: Job, fleet: Fleet) -> dict[str, Candidate]:
    """Choose each training method's expert placement, batch split and intra-cluster parallelism.

    The choice ignores cross-cluster links. Methods that do not fit in memory are omitted.
    """
    search = Search(job, fleet, "fastest", lambda candidate: True)
    starts = list(search.placements(fleet))
    layouts: dict[tuple[str, bool], Candidate | None] = {}
    for method in METHODS.values():
        key = method.exchange, method.pinned
        if key not in layouts:
            start = next((option for option in starts if _matches_placement(option, method)), None)
            layouts[key] = None if start is None else next(search.with_layouts(fleet, start), None)
    return {
        name: layout
        for name, method in METHODS.items()
        if (layout := layouts[method.exchange, method.pinned]) is not None
    }


def _matches_placement(start: Candidate, method: Method) -> bool:
    pinned = any(start.pinned)
    return (start.exchange, start.exchange_every) == (method.exchange, 1) and (
        pinned and not start.replicated if method.pinned else not pinned
    )


def utilisation(prediction: Prediction) -> float:
    """Return the compute utilisation (0 to 1), counting intra-cluster collectives as compute.

    That is the convention of the DiLoCo simulators. `Prediction.compute_utilisation` excludes those collectives.
    """
    return min(1.0, prediction.compute_utilisation + prediction.terms["local"] / prediction.step_s)


def utilisation_at(job: Job, fleet: Fleet, candidate: Candidate, bytes_per_s: float) -> float:
    """Return the compute utilisation with all links scaled so that the slowest has `bytes_per_s`."""
    return utilisation(predict(job, with_stage_rails(fleet, candidate).at(bytes_per_s), candidate))


def required_bandwidth(rates: np.ndarray, utilisations: np.ndarray, target: float) -> float:
    """Return the bandwidth at which the curve of `utilisations` over `rates` first reaches `target`.

    Rates are interpolated logarithmically. The result is at least the first rate, and `inf` if none is enough.
    """
    reached = np.flatnonzero(utilisations >= target)
    if not reached.size:
        return math.inf
    index = int(reached[0])
    if index == 0:
        return float(rates[0])
    below, above = float(utilisations[index - 1]), float(utilisations[index])
    fraction = (target - below) / (above - below)
    return float(rates[index - 1] * (rates[index] / rates[index - 1]) ** fraction)
