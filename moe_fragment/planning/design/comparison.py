"""Plans designs on a fleet, and compares them by their time and cost to reach the same loss."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace

from moe_fragment.planning.design import scaling
from moe_fragment.planning.design.architecture import MIN_EXPANSION, Design
from moe_fragment.planning.design.quality import MIN_MOE_LAYERS, NARROWINGS, SHORTCUTS, SPARSE_STEPS, leverage
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.preference import CODEC_CONCESSION, NEARLY_AS_FAST, burden, concession
from moe_fragment.planning.search.recommend import Scope, rank_plans
from moe_fragment.planning.search.result import PlanRow


@dataclass(frozen=True)
class LinkOption:
    """A field of `Job` that shortens the waits for the links."""

    field: str
    value: object
    min_speedup: float
    """The gain that is worth its memory or its rounding."""


OVERLAPPED_REDUCE = LinkOption("overlap_grad_reduce", True, 1.01)
DISPATCH_OPTIONS = (
    LinkOption("overlap_forward_backward", True, 1.01),
    LinkOption("dispatch_quantization", "int8", CODEC_CONCESSION),
)


@dataclass(frozen=True)
class PlannedDesign:
    """A design with its preferred plan."""

    design: Design
    row: PlanRow

    @property
    def burden(self) -> float:
        """The plan's burden for as much progress as a dense model makes with one token. Lower is better."""
        return burden(self.row) / self._worth

    @property
    def _worth(self) -> float:
        """The design's leverage, and half of what the plan gains at the fast end of its predicted range.

        A model outlasts the prediction, so it must also suit GPUs that turn out faster, and hide less of the links.
        """
        speedup = self.row.best_case.useful_tokens_per_s / self.row.useful_tokens_per_s
        return leverage(self.design) * math.sqrt(speedup)

    @property
    def handicap(self) -> float:
        """The factor by which this must be better than a replicated model with experts in every layer.

        The estimates of quality are rough, and such a model loses no experts with a cluster.
        """
        is_simple = self.design == self.design.plain and self.row.candidate.replicates_model
        return 1.0 if is_simple else NEARLY_AS_FAST

    @property
    def fits_every_cluster(self) -> bool:
        """Whether the plan keeps the whole model and its optimizer in the device memory of every cluster."""
        return self.row.candidate.replicates_model and not self.row.candidate.offload

    @property
    def is_pipeline(self) -> bool:
        """Whether the plan divides the layers among the clusters."""
        return self.row.candidate.mode.splits_layers

    def progress(self, tokens: float) -> float:
        """Estimate the FLOPs that a dense model needs for the loss after `tokens`, less concessions and handicap."""
        flops = scaling.equivalent_flops(self.design.shape, tokens / self.row.penalty.tokens_factor)
        return flops * self._worth / (concession(self.row) * self.handicap)

    def speedup_over(self, other: PlannedDesign) -> float:
        """Estimate how many times as fast as `other` this design reaches the same loss."""
        speeds = [each.row.useful_tokens_per_s * each._worth for each in (self, other)]
        return speeds[0] / speeds[1]


def narrower_designs(plain: Design) -> Iterator[Design]:
    """Yield `plain`, and its variants with less token traffic. Layers are given up before width."""
    steps = [step for step in SPARSE_STEPS if step == 1 or plain.num_layers // step >= MIN_MOE_LAYERS]
    for step in steps:
        yield replace(plain, sparse_step=step)
    for narrowing in NARROWINGS[1:]:
        for step in steps[-2:]:
            yield replace(plain, sparse_step=step, latent_size=plain.hidden_size // narrowing)


def with_shortcuts(designs: Iterable[Design], shortcuts: Sequence[int] = SHORTCUTS) -> list[Design]:
    """Return each design with each of the `shortcuts` for which its MoE layers are far enough apart."""
    return [
        replace(design, shortcut=shortcut)
        for design in designs
        for shortcut in shortcuts
        if shortcut <= design.sparse_step
    ]


def _halved_expansions(design: Design) -> Iterator[float]:
    expansion = design.expansion
    yield expansion
    while (expansion := expansion / 2) >= MIN_EXPANSION:
        yield expansion


def _preferred(plans: Iterable[PlannedDesign | None]) -> PlannedDesign | None:
    return min(filter(None, plans), key=lambda found: found.handicap * found.burden, default=None)


@dataclass(frozen=True)
class DesignPlanner:
    """Plans one workload with different designs in place of its model."""

    job: Job
    fleet: Fleet
    scope: Scope
    options: tuple[LinkOption, ...] = ()
    """What `choose` may add to the job."""
    prefers_first: bool = False
    """Whether `choose` takes the first design without a comparison, if every cluster can hold it."""

    def plan(self, design: Design, options: Iterable[LinkOption] = ()) -> PlannedDesign | None:
        """Return a design with its preferred plan, or None if it does not fit."""
        fields = {option.field: option.value for option in options}
        job = self.job.model_copy(update={"model": design.shape, **fields})
        rows = rank_plans(job, self.fleet, self.scope)
        return PlannedDesign(design, rows[0]) if rows else None

    def choose(self, designs: Sequence[Design]) -> PlannedDesign | None:
        """Return the design that reaches the same loss soonest, with the options that it needs. None if none fits."""
        first = self.plan(designs[0])
        if len(self.fleet.sites) == 1 or (self.prefers_first and first and first.fits_every_cluster):
            return first
        pinning = replace(self, scope=replace(self.scope, placements="dispatch"))
        best = pinning._best(designs)
        return _preferred([first, best and pinning._without_needless_options(best)])

    def choose_with_any_experts(self, designs: Sequence[Design]) -> list[PlannedDesign]:
        """Return the choice with as many experts as fit in device memory, and the best replicated model."""
        found = []
        for expansion in _halved_expansions(designs[0]):
            if chosen := self.choose([replace(design, expansion=expansion) for design in designs]):
                found.append(chosen)
                if chosen.fits_every_cluster:
                    return found
                if not chosen.row.candidate.offload:
                    break
        replicated = self.replicated(designs[0])
        return [*found, replicated] if replicated else found

    def pipeline(self, plain: Design) -> PlannedDesign | None:
        """Return `plain` with its best pipeline across the clusters, if any fits."""
        scope = replace(self.scope, survives_cluster_loss=False, placements="pipeline")
        return replace(self, scope=scope).plan(plain)

    def replicated(self, plain: Design) -> PlannedDesign | None:
        """Return the best model that every cluster holds whole: `plain`, or one with fewer experts."""
        planner = replace(self, scope=replace(self.scope, placements="replicated"))
        return _preferred(planner.plan(replace(plain, expansion=each)) for each in _halved_expansions(plain))

    def _best(self, designs: Sequence[Design]) -> PlannedDesign | None:
        """Return the best design with all options. Shorter shortcuts are planned if they win at equal speed."""
        longest: dict[Design, PlannedDesign | None] = {}
        best = None
        for design in sorted(designs, key=lambda design: -design.shortcut):
            pattern = replace(design, shortcut=0)
            if pattern not in longest:
                longest[pattern] = self.plan(design, self.options)
                best = _preferred([best, longest[pattern]])
            elif (
                (faster := longest[pattern]) and best and replace(faster, design=design).burden < best.burden
            ):
                best = _preferred([best, self.plan(design, self.options)])
        return best

    def _without_needless_options(self, best: PlannedDesign) -> PlannedDesign:
        kept = self.options
        for option in self.options:
            others = tuple(other for other in kept if other != option)
            without = self.plan(best.design, others)
            if without and without.burden <= option.min_speedup * best.burden:
                kept = others
                best = without
        return best
