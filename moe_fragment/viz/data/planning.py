"""Computes the data for the planner's charts: a ranking of training plans and a comparison of sync methods.

The two are computed separately, so that the comparison can appear first. Predicting a sync method usually takes
milliseconds, whereas searching for the best plans takes seconds.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from moe_fragment.planning import Plan, plan, predict
from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.dispatch_traffic import with_byte_budget
from moe_fragment.planning.cost_model.outer_state import quantizes_gradients
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.method_comparison import (
    METHODS,
    choose_layouts,
    required_bandwidth,
    utilisation_at,
)
from moe_fragment.planning.search.planner import PlanObjective
from moe_fragment.planning.search.result import PlanRow, make_row
from moe_fragment.planning.search.search import with_stage_rails
from moe_fragment.planning.simulator.spans import Span, spans
from moe_fragment.planning.sites import fleet_of
from moe_fragment.topology import Topology
from moe_fragment.viz.charts import Floats

RATES: Floats = np.logspace(6, 13, 29) / 8
"""Bandwidths to evaluate, in bytes per second: 1 Mbit/s to 10 Tbit/s with four points per decade."""
TARGETS = (0.5, 0.8, 0.9, 0.95, 0.99)
"""Compute utilisation targets for the required bandwidth, as in Streaming DiLoCo (arXiv:2501.18512, table 4)."""
# Number of steps that a timeline chart shows before the sync, and its duration in multiples of a step's compute.
STEPS_BEFORE_SYNC = 20
TIMELINE_STEPS = 40
_COARSE_STRIDE = 2
"""Sync methods that are slow to predict are evaluated at only every n-th bandwidth of `RATES`."""
_MAX_QUICK_INTERVAL = 50
"""Longest sync interval at which frozen replicas, whose every step is simulated, are predicted in the foreground."""
_CACHE_SIZE = 1000
"""Maximum number of cached predictions."""
MAX_PLANS = 12
"""Maximum number of ranked plans to display."""


@dataclass(frozen=True)
class SearchRequest:
    """The inputs of a plan search."""

    job: Job
    topology: Topology
    objective: PlanObjective = "fastest"

    def fleet(self) -> tuple[Fleet, tuple[str, ...]]:
        """Convert the topology to a `Fleet`, the planner's description of the clusters and links.

        Also returns notes for the user on where the hardware figures come from. Raises ConfigError if the topology is
        invalid.
        """
        return fleet_of(self.topology, dtype=self.job.dtype, streams=None)

    def plan(self, check: Callable[[], None] = lambda: None) -> Plan:
        """Search for the best plans, which takes seconds. `check` is called often and may raise to cancel.

        Raises:
            FieldError: if an input is invalid or no plan fits.
        """
        fleet, notes = self.fleet()
        return plan(
            self.job, fleet, notes=notes, objective=self.objective, progress=lambda part, done: check()
        )


@dataclass(frozen=True)
class UtilisationCurve:
    """The compute utilisation of one sync method as a function of bandwidth.

    `rates` holds bandwidths of the fleet's slowest link, in bytes per second. `used` holds the utilisation at each
    bandwidth, from 0 to 1.
    """

    rates: Floats
    used: Floats


@dataclass(frozen=True, kw_only=True)
class Methods:
    """The predicted performance of several sync methods, such as DiLoCo, on one training job.

    The dicts are keyed by method name and omit methods that cannot run the job. Methods that sync periodically all use
    the same interval.
    """

    rows: dict[str, PlanRow]
    curves: dict[str, UtilisationCurve]
    spans: dict[str, tuple[Span, ...]]
    seconds: float
    """Duration that the timeline chart covers, in seconds."""
    rate: float
    """The fleet's actual bandwidth on its slowest link, in bytes per second."""
    missing: bool
    """Whether methods that are expensive to predict were skipped."""

    @property
    def needed(self) -> Floats:
        """The bandwidth in bytes per second that each sync method needs to reach each compute utilisation target.

        The shape is [methods, len(TARGETS)]. An unreachable target gives inf.
        """
        result = [
            [required_bandwidth(curve.rates, curve.used, target) for target in TARGETS]
            for curve in self.curves.values()
        ]
        return np.array(result).reshape(len(self.curves), len(TARGETS))


class Comparison:
    """Predicts the performance of several sync methods for the planning notebook.

    Predictions are cached. When the user changes an input, only the affected predictions are recomputed.
    """

    def __init__(self) -> None:
        self._cache: dict[object, Any] = {}

    def methods(self, job: Job, fleet: Fleet, every: int, check: Callable[[], None] | None = None) -> Methods:
        """Predict the performance of each sync method that can run `job` on `fleet`, syncing every `every` steps.

        Args:
            check: called often, and may raise to cancel. If None, expensive uncached predictions are skipped.
        """
        if len(self._cache) > _CACHE_SIZE:
            self._cache.clear()
        settled = self._cached(("settled", job, fleet.sites), lambda: choose_layouts(job, fleet))
        result = {}
        for name, start in settled.items():
            candidate = METHODS[name].at(every, start, job.model.num_layers)
            if row := self._row(job, with_stage_rails(fleet, candidate), candidate, check):
                result[name] = row
        computes_s = [row.prediction.step_s * row.prediction.compute_utilisation for row in result.values()]
        seconds = TIMELINE_STEPS * max(computes_s, default=0.0)
        return Methods(
            rows=result,
            curves={name: self._curve(row, check) for name, row in result.items()},
            spans={name: self._spans(row, seconds) for name, row in result.items()},
            seconds=seconds,
            rate=fleet.slowest_bytes_per_s,
            missing=len(result) < len(settled),
        )

    def _row(
        self, job: Job, fleet: Fleet, candidate: Candidate, check: Callable[[], None] | None
    ) -> PlanRow | None:
        key = "row", job, _key(fleet), candidate
        if check is None and _is_expensive(candidate) and key not in self._cache:
            return None
        return self._cached(key, lambda: make_row(job, fleet, candidate, predict(job, fleet, candidate)))

    def _curve(self, row: PlanRow, check: Callable[[], None] | None) -> UtilisationCurve:
        """Predict a plan's compute utilisation over a range of link bandwidths.

        The result is cached. Scaling the bandwidth of all links does not change the curve, so it needs no new
        prediction. `check` is called before each point and may raise to cancel.
        """
        is_slow = _is_expensive(row.candidate) or row.candidate.mode.keeps_replicas
        rates = RATES[::_COARSE_STRIDE] if is_slow else RATES

        def curve() -> UtilisationCurve:
            used = []
            for rate in rates:
                if check is not None:
                    check()
                used.append(utilisation_at(row.job, row.fleet, row.candidate, rate))
            return UtilisationCurve(rates, np.array(used))

        return self._cached(("curve", row.job, _key(row.fleet.at(1.0)), row.candidate), curve)

    def _spans(self, row: PlanRow, seconds: float) -> tuple[Span, ...]:
        return self._cached(
            ("spans", row.job, _key(row.fleet), row.candidate, seconds),
            lambda: spans(
                with_byte_budget(row.job, row.fleet, row.prediction.step_s),
                row.fleet,
                row.candidate,
                before=STEPS_BEFORE_SYNC,
                seconds=seconds,
            ),
        )

    def _cached(self, key: object, make: Callable[[], Any]) -> Any:
        result = self._cache.get(key)
        if result is None:
            result = self._cache[key] = make()
        return result


def _is_expensive(candidate: Candidate) -> bool:
    """Return whether simulating this training plan takes seconds rather than milliseconds.

    The simulator normally saves time by skipping repetitive work, but some plans allow little skipping.
    """
    if candidate.mode.keeps_replicas:
        return candidate.every > _MAX_QUICK_INTERVAL
    return candidate.uses_remote_experts and candidate.stages > 1


def _key(fleet: Fleet) -> object:
    """Return a cache key of the fleet properties that affect predictions."""
    paths = (
        (pair, f"{path.bytes_per_s:.6g}", path.one_way_s, path.jitter_s, path.message_s, path.usd_per_gb)
        for pair, path in fleet.paths.items()
    )
    return fleet.sites, fleet.rails, tuple(paths)


def ranked(result: Plan | None, extra: Sequence[PlanRow], objective: PlanObjective) -> tuple[PlanRow, ...]:
    """Return the training plans to display, sorted best first by `objective`.

    The plans in the search `result` are grouped by sync method and by how they use remote experts. Only the best plan
    of each group is kept. The `extra` plans are then added, except those with the same group and sync interval as a
    kept plan. If there are too many groups, the best plan of every sync method takes priority.
    """
    kinds: dict[object, PlanRow] = {}
    for row in () if result is None else result.rows:
        kinds.setdefault(_kind(row), row)
    covered = {(kind, row.candidate.every) for kind, row in kinds.items()}
    added = [row for row in extra if (_kind(row), row.candidate.every) not in covered]
    best = {row.method: row for row in reversed(kinds.values())}
    by_priority = sorted(kinds.values(), key=lambda row: row is not best[row.method])
    rows = [*by_priority[: MAX_PLANS - len(added)], *added]
    return tuple(sorted(rows, key=lambda row: row.better(objective)))


def _kind(row: PlanRow) -> object:
    candidate = row.candidate
    sync = row.method, quantizes_gradients(candidate)
    return sync, candidate.exchange, candidate.exchange_every, any(candidate.pinned)
