"""Chooses the adapter rank, the format of the experts and packing, by planning variants of a recipe.

The choice starts from the best model that fits in memory. It then takes the best change of one setting, until no
change gains more than its concession (see `planning.search.preference`).
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator
from dataclasses import dataclass, replace

from moe_fragment.data.lengths import LengthSample
from moe_fragment.models.packing import packing_obstacle
from moe_fragment.planning.cost_model.parameters import count_trainable
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.adapters import with_scaled_adapters
from moe_fragment.planning.search.preference import NEARLY_AS_FAST, burden, quantization_concession
from moe_fragment.planning.search.quantization import jobs_to_try
from moe_fragment.planning.search.recommend import NEGLIGIBLE_S, Scope, rank_plans
from moe_fragment.planning.search.result import PlanRow
from moe_fragment.settings.model import ExpertQuantization
from moe_fragment.settings.recipe import Recipe
from moe_fragment.starter.pretraining import is_pretraining
from moe_fragment.starter.request import Request
from moe_fragment.starter.workload import MIN_STEPS, choose_batch, may_compile
from moe_fragment.train.model_builder import configuration_of
from moe_fragment.train.preflight.data_lengths import sampled_job, with_workload
from moe_fragment.train.preflight.planned_recipe import written_fields

_MAX_HALVINGS = 2
"""How often the default rank may be halved."""
_MIN_RANK = 2
_PADDING = 1.25
"""A plan may enlarge its batch by about this factor, so that every rank has data."""


@dataclass(frozen=True, kw_only=True)
class Variant:
    """The settings of a recipe that the planner takes as given."""

    rank: int | None
    """None without LoRA, and for a continued adapter, whose ranks are fixed."""
    quantization: ExpertQuantization | None
    """None leaves the experts unquantized and the field unset."""
    packing: bool
    sequence_length: int
    batch: int | None = None
    """None follows from the data."""
    drops_expert_adapters: bool = False


class VariantPlanner:
    """Plans variants of one recipe, each only once."""

    def __init__(
        self, request: Request, recipe: Recipe, sample: LengthSample, fleet: Fleet, scope: Scope
    ) -> None:
        job = sampled_job(recipe, sample).model_copy(update={"compile": may_compile(recipe)})
        configuration = configuration_of(recipe).get_text_config(decoder=True)
        self.request = request
        self.sample = sample
        self.scope = scope
        self.context: float = getattr(configuration, "max_position_embeddings", None) or math.inf
        has_batch = request.decides("train.global_batch_size") or is_pretraining(recipe, sample)
        self.default = Variant(
            rank=recipe.model.lora.r if recipe.model.lora and not recipe.model.adapter else None,
            quantization=job.expert_quantization,
            packing=recipe.data.packing,
            sequence_length=recipe.data.sequence_length,
            batch=recipe.train.global_batch_size if has_batch else None,
        )
        self.ranks: tuple[int | None, ...] = (self.default.rank,)
        if self.default.rank is not None and not request.decides("model.lora.r"):
            halved = (self.default.rank // 2**halvings for halvings in range(1, _MAX_HALVINGS + 1))
            self.ranks += tuple(rank for rank in halved if rank >= _MIN_RANK)
        self.quantizations = tuple(variant.expert_quantization for variant in jobs_to_try(job))
        self.may_pack = _may_pack(request, recipe, sample) and not packing_obstacle(
            configuration, recipe.model.attention
        )
        self._recipe = recipe
        self._job = job
        self._fleet = fleet
        self._plans: dict[Variant, tuple[PlanRow, ...]] = {}

    def choose(self) -> Variant | None:
        """Return the preferred variant, or None if none fits in memory."""
        pairs = itertools.product(self.ranks, self.quantizations)
        variants = [replace(self.default, rank=rank, quantization=name) for rank, name in pairs]
        variants.sort(
            key=lambda variant: self._concession(variant) * quantization_concession(variant.quantization)
        )
        chosen = next(filter(self._fits, variants), None)
        # The cost model does not describe CPUs well enough to trade anything for their speed.
        if chosen is None or not self._recipe.fleet().has_accelerators:
            return chosen
        current = None
        while chosen != current:
            current = chosen
            options = filter(self.plans, self._neighbours(current))
            chosen = min([current, *options], key=self._burden)
        return chosen

    @property
    def smallest(self) -> Variant:
        """The variant that needs the least memory."""
        return replace(self.default, rank=self.ranks[-1], quantization=self.quantizations[-1])

    def plans(self, variant: Variant) -> tuple[PlanRow, ...]:
        """Return the plans of a variant on the whole fleet, in order of preference. Empty if none fits."""
        if variant not in self._plans:
            self._plans[variant] = self._search(variant)
        return self._plans[variant]

    def final_plans(self, variant: Variant) -> tuple[PlanRow, ...]:
        """Like `plans`, from a wider search. Only a variant that needs pinning or a pipeline tries every placement."""
        rows = self.plans(variant)
        if len(self._fleet.sites) == 1 or self.scope.placements == "dispatch":
            return rows
        scope = replace(self.scope, placements="common" if rows[0].candidate.replicates_model else "all")
        self._plans[variant] = rank_plans(self.job(variant), self._fleet, scope)
        return self._plans[variant]

    def would_pack(self, variant: Variant) -> bool:
        """Return whether `choose` considers packing a variant that is not packed."""
        if not self.may_pack or variant.packing or not self._is_long(variant):
            return False
        return self.job(replace(variant, packing=True)).steps >= MIN_STEPS

    def job(self, variant: Variant) -> Job:
        """Return the workload of a variant. Its memory suffices for any example that the sequence length admits."""
        shape = self._job.model
        if variant.rank is not None and self.default.rank is not None:
            factor = variant.rank / self.default.rank
            expert_factor = 0.0 if variant.drops_expert_adapters else factor
            shape = with_scaled_adapters(shape, trunk=factor, experts=expert_factor)
        job = self._job.model_copy(update={"model": shape, "expert_quantization": variant.quantization})
        job = with_workload(job, self._resized(variant), self.sample)
        return job.model_copy(update={"max_length": None})

    def recipe(self, variant: Variant) -> Recipe:
        """Return the recipe with the rank, quantization, packing and batch size of a variant from `choose`."""
        fields = written_fields(self._recipe)
        if variant.rank != self.default.rank:
            fields["model"]["lora"]["r"] = variant.rank
        if variant.quantization is not None:
            fields["model"]["expert_quantization"] = variant.quantization
        if variant.packing:
            fields["data"]["packing"] = True
        fields["train"]["global_batch_size"] = self._resized(variant).train.global_batch_size
        return self.request.build(fields)

    def _resized(self, variant: Variant) -> Recipe:
        lengths = {"packing": variant.packing, "sequence_length": variant.sequence_length}
        recipe = self._recipe.model_copy(update={"data": self._recipe.data.model_copy(update=lengths)})
        batch = variant.batch or choose_batch(recipe, self.sample)
        return recipe.model_copy(
            update={"train": recipe.train.model_copy(update={"global_batch_size": batch})}
        )

    def _search(self, variant: Variant) -> tuple[PlanRow, ...]:
        job = self.job(variant)
        if self.scope.placements == "dispatch":
            return rank_plans(job, self._fleet, self.scope)
        # If a variant that syncs more per token is best with replicated experts, so is this one, provided that it fits.
        may_replicate = any(
            rows and rows[0].candidate.replicates_model and _syncs_at_least(rows[0].job, job)
            for rows in self._plans.values()
        )
        if may_replicate and (
            rows := rank_plans(job, self._fleet, replace(self.scope, placements="replicated"))
        ):
            return rows
        return rank_plans(job, self._fleet, replace(self.scope, placements="common"))

    def _fits(self, variant: Variant) -> bool:
        """Return whether a variant has a plan. If its smallest adapter has none, the others need no search."""
        if variant != self.default and not self.plans(replace(variant, rank=self.ranks[-1])):
            return False
        return bool(self.plans(variant))

    def _neighbours(self, variant: Variant) -> Iterator[Variant]:
        """Yield the variants that differ in one setting, and that might be preferable."""
        is_long = self._is_long(variant)
        ranks = [replace(variant, rank=rank) for rank in self.ranks]
        formats = [replace(variant, quantization=name) for name in self.quantizations]
        for options in (ranks, formats):
            position = options.index(variant)
            yield from options[:position]
            # The smallest option bounds the gain of the others.
            if is_long and self._gains(options[-1], variant):
                yield from options[position + 1 :]
        if self.may_pack and (variant.packing or self.would_pack(variant)):
            yield replace(variant, packing=not variant.packing)

    def _is_long(self, variant: Variant) -> bool:
        """Return whether a variant fits, and takes long enough to give up any quality for speed."""
        rows = self.plans(variant)
        return bool(rows) and (rows[0].job.tokens or math.inf) / rows[0].tokens_per_s > NEGLIGIBLE_S

    def _gains(self, option: Variant, current: Variant) -> bool:
        """Return whether `option` would be preferable to `current` if it gave up no quality."""

        def plain_burden(variant: Variant) -> float:
            return burden(self.plans(variant)[0]) / quantization_concession(variant.quantization)

        return bool(self.plans(option)) and plain_burden(option) < plain_burden(current)

    def _concession(self, variant: Variant) -> float:
        """Return the concession for each halving of the rank, and for packing, which leaves fewer steps."""
        halvings = self.ranks.index(variant.rank)
        return NEARLY_AS_FAST ** (halvings + (variant.packing and self.may_pack))

    def _burden(self, variant: Variant) -> float:
        return self._concession(variant) * burden(self.plans(variant)[0])


def _syncs_at_least(job: Job, other: Job) -> bool:
    """Return whether `job` trains at least as many parameters as `other`, in steps that are no larger."""
    trains_more = count_trainable(job.model).total >= count_trainable(other.model).total
    return trains_more and job.tokens_per_step <= _PADDING * other.tokens_per_step


def _may_pack(request: Request, recipe: Recipe, sample: LengthSample) -> bool:
    """Return whether `init` decides on packing. It would change the meaning of a given batch size or step count."""
    if (
        request.is_placeholder_data
        or not sample.is_examples
        or recipe.objective.uses_pairs
        or not recipe.train.epochs
    ):
        return False
    return not request.decides("data.packing", "train.global_batch_size", "train.shares")
