"""Answers to a question to the planner, put together for figures: methods at one H, and the ranked plan.

All numbers are the planner's predictions. The methods are quick (a few milliseconds each); the search for the best plan
takes seconds, so that a view asks for it apart.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from moe_fragment.planning import Plan, plan, predict
from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.dispatch_traffic import with_byte_budget
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.method_comparison import (
    METHODS,
    choose_layouts,
    required_bandwidth,
    utilisation_at,
)
from moe_fragment.planning.planner import PlanObjective
from moe_fragment.planning.search.result import PlanRow, make_row
from moe_fragment.planning.search.search import with_stage_rails
from moe_fragment.planning.simulator.spans import Span, spans
from moe_fragment.planning.sites import fleet_of
from moe_fragment.topology import Topology
from moe_fragment.viz.charts import Floats

RATES: Floats = np.logspace(6, 13, 29) / 8
"""Bytes per second: 1 Mbit/s to 10 Tbit/s, four in a decade."""
TARGETS = (0.5, 0.8, 0.9, 0.95, 0.99)
"""Compute utilisations that Streaming DiLoCo tells the bandwidth of (arXiv:2501.18512, table 4)."""
BEFORE, LOOKED_AT = 20, 40
"""Steps of a timeline before a sync, and as long as how many steps of compute it is."""
_COARSE = 2
"""Every so many of `RATES` for a method that takes seconds."""
_REMEMBERED = 1000
"""Most answers that are kept for sliders which are moved back."""
MOST = 12
"""Rows of a ranked plan that are shown."""


@dataclass(frozen=True)
class SearchQuestion:
    """What a search is asked."""

    job: Job
    topology: Topology
    objective: PlanObjective = "fastest"

    def fleet(self) -> tuple[Fleet, tuple[str, ...]]:
        """The fleet as the planner sees it, and where its figures are from.

        Raises:
            ConfigError: see `sites.fleet_of`.
        """
        return fleet_of(self.topology, dtype=self.job.dtype, streams=None)

    def plan(self, check: Callable[[], None] = lambda: None) -> Plan:
        """The ranked plan; takes seconds.

        Args:
            check: called often meanwhile, and may raise.

        Raises:
            FieldError: nonsense, or nothing fits; names what to change.
        """
        fleet, notes = self.fleet()
        return plan(
            self.job, fleet, notes=notes, objective=self.objective, progress=lambda part, done: check()
        )


@dataclass(frozen=True)
class UtilisationCurve:
    """Compute utilisation of a method over the rate of the slowest path."""

    rates: Floats
    """[n] bytes per second."""
    used: Floats
    """[n] 0 to 1."""


@dataclass(frozen=True, kw_only=True)
class Methods:
    """The methods that fit, under one question and H, in the order of `methods.METHODS`."""

    rows: dict[str, PlanRow]
    """Plans by name of the method."""
    curves: dict[str, UtilisationCurve]
    spans: dict[str, tuple[Span, ...]]
    seconds: float
    """Length of the timelines."""
    rate: float
    """Bytes per second on the slowest path, as it is."""
    missing: bool
    """Whether some are left out because they take seconds."""

    @property
    def needed(self) -> Floats:
        """[methods, targets] bytes per second for each of `TARGETS`; ``inf`` where no bandwidth is enough."""
        found = [
            [required_bandwidth(curve.rates, curve.used, target) for target in TARGETS]
            for curve in self.curves.values()
        ]
        return np.array(found).reshape(len(self.curves), len(TARGETS))


class Comparison:
    """Compares the methods, and remembers what a moved slider leaves as it was."""

    def __init__(self) -> None:
        self._known: dict[object, Any] = {}

    def methods(self, job: Job, fleet: Fleet, every: int, check: Callable[[], None] | None = None) -> Methods:
        """The methods that fit a job on a fleet, with a sync each ``every`` steps.

        Args:
            job: what is trained.
            fleet: on what.
            every: H.
            check: called often, and may raise. Without it nothing that takes seconds is begun.
        """
        if len(self._known) > _REMEMBERED:
            self._known.clear()
        settled = self._once(("settled", job, fleet.sites), lambda: choose_layouts(job, fleet))
        found = {}
        for name, start in settled.items():
            candidate = METHODS[name].at(every, start, job.model.num_layers)
            if row := self._row(job, with_stage_rails(fleet, candidate), candidate, check):
                found[name] = row
        computes_s = [row.prediction.step_s * row.prediction.compute_utilisation for row in found.values()]
        seconds = LOOKED_AT * max(computes_s, default=0.0)
        return Methods(
            rows=found,
            curves={name: self._curve(row, check) for name, row in found.items()},
            spans={name: self._spans(row, seconds) for name, row in found.items()},
            seconds=seconds,
            rate=fleet.slowest_bytes_per_s,
            missing=len(found) < len(settled),
        )

    def _row(
        self, job: Job, fleet: Fleet, candidate: Candidate, check: Callable[[], None] | None
    ) -> PlanRow | None:
        key = "row", job, _key(fleet), candidate
        if check is None and _takes_seconds(candidate) and key not in self._known:
            return None
        return self._once(key, lambda: make_row(job, fleet, candidate, predict(job, fleet, candidate)))

    def _curve(self, row: PlanRow, check: Callable[[], None] | None) -> UtilisationCurve:
        """Utilisation over bandwidth, worked out once: it does not depend on what the bandwidth is now."""
        rates = RATES[::_COARSE] if _takes_seconds(row.candidate) else RATES

        def curve() -> UtilisationCurve:
            used = []
            for rate in rates:
                if check is not None:
                    check()
                used.append(utilisation_at(row.job, row.fleet, row.candidate, rate))
            return UtilisationCurve(rates, np.array(used))

        return self._once(("curve", row.job, _key(row.fleet.at(1.0)), row.candidate), curve)

    def _spans(self, row: PlanRow, seconds: float) -> tuple[Span, ...]:
        return self._once(
            ("spans", row.job, _key(row.fleet), row.candidate, seconds),
            lambda: spans(
                with_byte_budget(row.job, row.fleet, row.prediction.step_s),
                row.fleet,
                row.candidate,
                before=BEFORE,
                seconds=seconds,
            ),
        )

    def _once(self, key: object, make: Callable[[], Any]) -> Any:
        found = self._known.get(key)
        if found is None:
            found = self._known[key] = make()
        return found


def _takes_seconds(candidate: Candidate) -> bool:
    """Whether a prediction takes seconds, because hundreds of micro-batches meet other clusters in every layer."""
    return candidate.exchange != "local" and candidate.stages > 1


def _key(fleet: Fleet) -> object:
    """What predictions depend on."""
    paths = (
        (pair, f"{path.bytes_per_s:.6g}", path.one_way_s, path.jitter_s, path.message_s, path.usd_per_gb)
        for pair, path in fleet.paths.items()
    )
    return fleet.sites, fleet.rails, tuple(paths)


def ranked(found: Plan | None, own: Sequence[PlanRow], objective: PlanObjective) -> tuple[PlanRow, ...]:
    """The best first: the best of each kind that a search found, and a reader's own rows where it has none alike."""
    kinds: dict[object, PlanRow] = {}
    for row in () if found is None else found.rows:
        kinds.setdefault(_kind(row), row)
    alike = {(kind, row.candidate.every) for kind, row in kinds.items()}
    asked = [row for row in own if (_kind(row), row.candidate.every) not in alike]
    rows = [*list(kinds.values())[: MOST - len(asked)], *asked]
    return tuple(sorted(rows, key=lambda row: row.better(objective)))


def _kind(row: PlanRow) -> object:
    candidate = row.candidate
    return row.method, candidate.exchange, candidate.exchange_every, any(candidate.pinned)
