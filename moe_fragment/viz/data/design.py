"""Plans a designed model and its alternatives on a fleet, and reads the study of their quality."""

from __future__ import annotations

import functools
from dataclasses import dataclass
from pathlib import Path

import pandas as pd

from moe_fragment.observe.architecture_results import NUMBERS, ArchitectureResult, architecture_results
from moe_fragment.planning import fleet_of, predict
from moe_fragment.planning.design import scaling
from moe_fragment.planning.design.architecture import Design
from moe_fragment.planning.design.comparison import DesignPlanner, PlannedDesign
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.recommend import Scope
from moe_fragment.viz.data.fleets import even_fleet, scale_links
from moe_fragment.viz.data.sweep import read_table
from moe_fragment.viz.errors import ViewError

DESIGNED = "your design"
PLAIN = "every layer"
_TOKENS_PER_GPU = 32768
"""The batch size. It is the same for all plans, so that their step times can be compared."""


@dataclass(frozen=True, kw_only=True)
class Sites:
    """Identical clusters of H100s, with identical links between them."""

    count: int
    gpus: int
    bytes_per_s: float
    rtt_s: float

    def fleet(self) -> Fleet:
        """Describe the clusters for the planner."""
        topology = even_fleet(clusters=self.count, size=self.gpus, accelerator="h100")
        topology = scale_links(topology, bytes_per_s=self.bytes_per_s, rtt_s=self.rtt_s)
        return fleet_of(topology, dtype="bf16", streams=None)[0]


def plan_designs(design: Design, sites: Sites) -> dict[str, PlannedDesign | None]:
    """Return the best plan of `design` and of each alternative, or None where nothing fits. Dispatch is in int8."""
    return {DESIGNED: _planner(design.plain, sites).plan(design), **_alternatives(design.plain, sites)}


def step_s_at(planned: PlannedDesign, sites: Sites) -> float:
    """Predict the step time of a plan on other links."""
    return predict(planned.row.job, sites.fleet(), planned.row.candidate).step_s


def _planner(plain: Design, sites: Sites) -> DesignPlanner:
    batch = sites.count * sites.gpus * _TOKENS_PER_GPU // plain.context
    tokens = max(scaling.optimal_tokens(plain.shape), 1e4 * batch * plain.context)
    job = Job(model=plain.shape, sequence_length=plain.context, batch=batch, tokens=tokens)
    job = job.model_copy(update={"dispatch_quantization": "int8", "compile": True, "is_native": True})
    return DesignPlanner(job, sites.fleet(), Scope(placements="dispatch"))


@functools.lru_cache(maxsize=32)
def _alternatives(plain: Design, sites: Sites) -> dict[str, PlannedDesign | None]:
    planner = _planner(plain, sites)
    return {
        PLAIN: planner.plan(plain),
        "pipeline": planner.pipeline(plain),
        "replicated": planner.replicated(plain),
    }


def read_study(path: str | Path) -> list[ArchitectureResult]:
    """Return the results in `study.csv` or its directory. Raises `ViewError` if it is malformed or has none."""
    file = Path(path, "study.csv") if Path(path).is_dir() else Path(path)
    rows = read_table(file, ("variant", "fleet", *NUMBERS))
    for column in NUMBERS:
        if len(rows) and not pd.api.types.is_numeric_dtype(rows[column]):
            raise ViewError(f"{file}: expected only numbers in the column {column!r}")
    if not (
        results := architecture_results(rows.drop_duplicates(["variant", "fleet", "rate_factor", "seed"]))
    ):
        raise ViewError(f"{file}: no seed has both a dense model and one with experts in every layer")
    return results
