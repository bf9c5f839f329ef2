"""Plans designs on a fleet, and compares them by their time and cost to reach the same loss."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from moe_fragment.planning.design.architecture import MIN_EXPANSION, Design
from moe_fragment.planning.design.quality import MIN_MOE_LAYERS, NARROWINGS, SPARSE_STEPS, leverage
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.preference import NEARLY_AS_FAST, burden
from moe_fragment.planning.search.recommend import Scope, rank_plans
from moe_fragment.planning.search.result import PlanRow


@dataclass(frozen=True)
class PlannedDesign:
    """A design with its preferred plan."""

    design: Design
    row: PlanRow

    @property
    def burden(self) -> float:
        """The plan's burden for as much progress as a dense model makes with one token. Lower is better."""
        return burden(self.row) / leverage(self.design)

    @property
    def fits_every_cluster(self) -> bool:
        """Whether the plan keeps the whole model and its optimizer in the device memory of every cluster."""
        return self.row.candidate.replicates_model and not self.row.candidate.offload

    @property
    def is_pipeline(self) -> bool:
        """Whether the plan divides the layers among the clusters."""
        return self.row.candidate.mode.splits_layers

    def speedup_over(self, other: PlannedDesign) -> float:
        """Estimate how many times as fast as `other` this design reaches the same loss."""
        speeds = [each.row.useful_tokens_per_s * leverage(each.design) for each in (self, other)]
        return speeds[0] / speeds[1]


def narrower_designs(plain: Design) -> Iterator[Design]:
    """Yield `plain`, and its variants with less token traffic. Layers are given up before width."""
    steps = [step for step in SPARSE_STEPS if step == 1 or plain.num_layers // step >= MIN_MOE_LAYERS]
    for step in steps:
        yield replace(plain, sparse_step=step)
    for narrowing in NARROWINGS[1:]:
        for step in steps[-2:]:
            yield replace(plain, sparse_step=step, latent_size=plain.hidden_size // narrowing)


@dataclass(frozen=True)
class DesignPlanner:
    """Plans one workload with different designs in place of its model."""

    job: Job
    fleet: Fleet
    scope: Scope

    def plan(self, design: Design) -> PlannedDesign | None:
        """Return a design with its preferred plan, or None if it does not fit."""
        job = self.job.model_copy(update={"model": design.shape})
        rows = rank_plans(job, self.fleet, self.scope)
        return PlannedDesign(design, rows[0]) if rows else None

    def choose(self, designs: Sequence[Design]) -> PlannedDesign | None:
        """Return the best of `designs`, or None if none fits. The first is kept if it is nearly as good.

        Tokens are dispatched in int8 if the job leaves them unquantized, and that is clearly better.
        """
        first = self.plan(designs[0])
        if len(self.fleet.sites) == 1 or (first and first.fits_every_cluster):
            return first
        quantized = self
        if self.job.dispatch_quantization == "none":
            quantized = replace(self, job=self.job.model_copy(update={"dispatch_quantization": "int8"}))
        best = min(filter(None, map(quantized.plan, designs)), key=lambda found: found.burden, default=None)
        if best is None:
            return first
        preferred = filter(None, (first, self.plan(best.design), best))
        return next(found for found in preferred if found.burden <= NEARLY_AS_FAST * best.burden)

    def pipeline(self, plain: Design) -> PlannedDesign | None:
        """Return `plain` with its best pipeline across the clusters, if any fits."""
        scope = replace(self.scope, survives_cluster_loss=False, placements="pipeline")
        return replace(self, scope=scope).plan(plain)

    def replicated(self, plain: Design) -> PlannedDesign | None:
        """Return the best model that every cluster holds whole: `plain`, or one with fewer experts."""
        planner = replace(self, scope=replace(self.scope, placements="replicated"))
        found = []
        design = plain
        while design is plain or design.expansion >= MIN_EXPANSION:
            if (planned := planner.plan(design)) is not None:
                found.append(planned)
            design = replace(design, expansion=design.expansion / 2)
        return min(found, key=lambda planned: planned.burden, default=None)
