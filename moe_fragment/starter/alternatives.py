"""Finds the overrides that would make a proposed recipe clearly faster or cheaper, and those that undo its trade-offs.

`init` leaves the former to the user, because each of them costs model quality that the planner cannot predict. Gains
are per trained token, so training on less data gains nothing by itself.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

from moe_fragment.data.lengths import LengthSample
from moe_fragment.planning.cost_model.parameters import count_trainable
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.search.fine_tuning import replicates_adapters
from moe_fragment.planning.search.recommend import is_exact
from moe_fragment.planning.search.result import PlanRow
from moe_fragment.planning.shape import ModelShape
from moe_fragment.settings.files import apply_overrides
from moe_fragment.settings.recipe import Recipe
from moe_fragment.shipped import RECIPE_FILE
from moe_fragment.starter.adapter_rank import default_rank
from moe_fragment.starter.objective import planned_learning_rate
from moe_fragment.starter.variants import Variant, VariantPlanner
from moe_fragment.starter.workload import truncated_fraction
from moe_fragment.train.preflight.data_lengths import sampled_job
from moe_fragment.train.preflight.planned_recipe import fields_with_plan, written_fields
from moe_fragment.train.preflight.review import overrides_between, predict_recipe

CLEAR_GAIN = 1.3
"""An override is named if it is predicted to divide the time or the cost by this factor."""
_SMALLER_RANKS = (8, 4, 2, 1)
_LARGER_FACTORS = (2, 4, 16)
_MIN_STEPS = 2
_SMALLER_ADAPTER = "a smaller adapter may learn less"
_NO_EXPERT_ADAPTERS = "adapts no routed experts, like model.lora.target_modules=[q_proj,...]"


@dataclass(frozen=True, kw_only=True)
class Alternative:
    """Overrides of a proposed recipe, with their predicted effect."""

    overrides: tuple[str, ...]
    command: Literal["init", "launch"]
    """The command that takes them. `jobs` takes the same overrides as `launch`."""
    remark: str
    """What the overrides give up, or what the proposed recipe gives up if they undo a trade-off."""
    speedup: float | None
    """The proposed time divided by the time with the overrides. None if they do not fit in memory."""
    saving: float | None
    """The same ratio of costs. None also if a price is unknown."""
    is_harmful: bool = False
    """Whether the overrides ruin the model, so that they are named only as a warning."""

    @property
    def gain(self) -> float:
        """The greater of the two ratios."""
        return max(self.speedup or 0.0, self.saving or 0.0)


def tradeoffs(planner: VariantPlanner, chosen: Variant) -> Iterator[Alternative]:
    """Yield the override that restores each setting which `init` has lowered at the expense of model quality."""
    default = planner.default
    if chosen.rank != default.rank:
        remark = f"LoRA of rank {chosen.rank} may learn less than rank {default.rank}"
        restored = replace(chosen, rank=default.rank)
        yield _replanned(planner, chosen, restored, remark, f"model.lora.r={default.rank}")
    if chosen.quantization not in (default.quantization, "native"):
        unrounded: Literal["native"] | None = "native" if "native" in planner.quantizations else None
        remark = f"rounding the frozen experts to {chosen.quantization} changes the base model"
        restored = replace(chosen, quantization=unrounded)
        yield _replanned(
            planner, chosen, restored, remark, f"model.expert_quantization={unrounded or 'none'}"
        )
    if chosen.packing != default.packing:
        restored = replace(chosen, packing=False)
        yield _replanned(
            planner, chosen, restored, "packing leaves fewer, larger steps", "data.packing=false"
        )


def mode_tradeoffs(recipe: Recipe, row: PlanRow, others: Sequence[PlanRow]) -> Iterator[Alternative]:
    """If the proposed mode is known to raise the loss, yield the fastest other plan with at most half the increase."""
    if row.penalty.interval is None or not row.penalty.rounded:
        return
    known = (plan for plan in others if is_exact(plan.candidate) or plan.penalty.interval is not None)
    better = (plan for plan in known if plan.penalty.relative <= row.penalty.relative / 2)
    for plan in sorted(better, key=lambda plan: plan.tokens_per_s, reverse=True):
        if overrides := _overrides_for_plan(recipe, row, plan):
            increase = plan.penalty.rounded
            effect = (
                f"raise the test loss by only about {increase:.0%}" if increase else "not raise the test loss"
            )
            remark = f"a more exact mode would {effect}"
            yield _compare(row, plan, "launch", remark, *overrides)
            return


def init_alternatives(planner: VariantPlanner, chosen: Variant) -> Iterator[Alternative]:
    """Yield the clear gains that need a new plan. The settings that the user has chosen are left alone."""

    def rank(value: int) -> Alternative:
        return _with_smaller_adapter(
            planner, chosen, replace(chosen, rank=value), _SMALLER_ADAPTER, f"model.lora.r={value}"
        )

    def targets(value: str) -> Alternative:
        variant = replace(chosen, drops_expert_adapters=True)
        if chosen.rank is not None and not planner.request.decides("model.lora.r"):
            trunk = count_trainable(planner.job(chosen).model).trunk
            variant = replace(variant, rank=default_rank(trunk / chosen.rank))
        return _with_smaller_adapter(
            planner, chosen, variant, _NO_EXPERT_ADAPTERS, f"model.lora.target_parameters={value}"
        )

    def quantization(variant: Variant) -> Alternative:
        remark = "the experts stay as published" if variant.quantization == "native" else "rounds the experts"
        return _replanned(
            planner, chosen, variant, remark, f"model.expert_quantization={variant.quantization}"
        )

    def workload(variant: Variant) -> Alternative:
        overrides = []
        if variant.sequence_length != chosen.sequence_length:
            overrides.append(f"data.sequence_length={variant.sequence_length}")
        if variant.batch != chosen.batch:
            overrides.append(f"train.global_batch_size={variant.batch}")
        # With a given batch size, `init` does not turn packing on by itself.
        is_implied = variant.batch == chosen.batch or variant.packing == planner.default.packing
        if variant.packing != chosen.packing or not is_implied:
            overrides.append(f"data.packing={str(variant.packing).lower()}")
        return _replanned(planner, chosen, variant, _describe_workload(planner, chosen, variant), *overrides)

    decides = planner.request.decides
    if chosen.rank is not None and not decides("model.lora.r"):
        yield from _mildest(rank, [value for value in _SMALLER_RANKS if value < chosen.rank])
    if chosen.rank is not None and not decides("model.lora.target_parameters", "model.lora.target_modules"):
        yield from _mildest(targets, ["[]"])
    smaller = planner.quantizations[planner.quantizations.index(chosen.quantization) + 1 :]
    yield from _mildest(quantization, [replace(chosen, quantization=name) for name in smaller])
    for variants in _workloads(planner, chosen):
        yield from _mildest(workload, variants)


def same_mode_alternatives(
    planner: VariantPlanner, chosen: Variant, recipe: Recipe, row: PlanRow, named: Sequence[Alternative]
) -> Iterator[Alternative]:
    """Yield the clear gains that need the proposed mode, for the fields that `named` does not change.

    If less is synced per token, `init` may spend the gain on a more exact mode. `launch` keeps the mode of `recipe`.
    """
    named_fields = {override.partition("=")[0] for option in named for override in option.overrides}

    def changed(field: str, remark: str, variants: Mapping[object, Variant]) -> Iterator[Alternative]:
        def predict(value: object) -> Alternative:
            override = f"{field}={value}"
            shape = planner.job(variants[value]).model
            other = _predict_with(recipe, [override], planner.sample, shape, row.fleet)
            return _compare(row, other, "launch", remark, override)

        if field not in named_fields and not planner.request.decides(field):
            yield from _mildest(predict, list(variants))

    if chosen.rank is not None:
        ranks = [rank for rank in _SMALLER_RANKS if rank < chosen.rank]
        yield from changed("model.lora.r", _SMALLER_ADAPTER, {r: replace(chosen, rank=r) for r in ranks})
    if chosen.rank is not None and not planner.request.decides("model.lora.target_modules"):
        without_experts = replace(chosen, drops_expert_adapters=True)
        yield from changed("model.lora.target_parameters", _NO_EXPERT_ADAPTERS, {"[]": without_experts})
    if planner.may_pack and not chosen.packing:
        packed = replace(chosen, packing=True, batch=recipe.train.global_batch_size)
        yield from changed("data.packing", _describe_workload(planner, chosen, packed), {"true": packed})


def _workloads(planner: VariantPlanner, chosen: Variant) -> Iterator[list[Variant]]:
    """Yield lists of increasingly drastic changes to the packing, the batch size or the sequence length."""
    job = planner.job(chosen)
    request = planner.request
    if planner.may_pack and chosen.packing:
        yield [replace(chosen, packing=False)]
    elif planner.may_pack:
        yield [replace(chosen, packing=True), replace(chosen, packing=True, batch=job.batch)]
    is_batch_free = (
        not request.decides("train.global_batch_size", "train.shares") and not planner.scope.fixed_steps
    )
    factors = [factor for factor in _LARGER_FACTORS if is_batch_free and job.steps / factor >= _MIN_STEPS]
    yield [replace(chosen, batch=factor * job.batch) for factor in factors]
    if request.decides("data.sequence_length") or request.is_placeholder_data:
        return
    yield [replace(chosen, sequence_length=job.sequence_length // 2)]
    if chosen.packing or not planner.sample.is_examples:
        lengths = [factor * job.sequence_length for factor in factors[:1]]
        yield [
            replace(chosen, sequence_length=length, batch=job.batch)
            for length in lengths
            if length <= planner.context
        ]


def launch_alternatives(
    recipe: Recipe, row: PlanRow, others: Sequence[PlanRow], sample: LengthSample, fleet: Fleet
) -> Iterator[Alternative]:
    """Yield the clear gains from communicating less. `row` predicts `recipe`, and `others` are the rejected plans."""
    if len(row.clusters) == 1:
        return

    def changed(field: str, remark: str, *values: object, also: Sequence[str] = ()) -> Iterator[Alternative]:
        def predict(value: object) -> Alternative:
            overrides = (f"{field}={value}", *also)
            other = _predict_with(recipe, overrides, sample, row.job.model, fleet)
            return _compare(row, other, "launch", remark, *overrides)

        return _mildest(predict, values)

    candidate = row.candidate
    steps = row.job.steps
    if candidate.has_local_steps:
        intervals = [factor * candidate.every for factor in (3, 10, 100)]
        longest = math.ceil(min(intervals[-1], steps))
        intervals = [*(value for value in intervals if value < longest), longest]
        yield from changed("sync.every", "rarer syncs raise the loss", *intervals)
    if candidate.overlaps_interval:
        remark = "lets clusters run at their own speed, but its outer momentum can raise the loss"
        yield from changed("sync.strategy", remark, "decoupled")
    elif candidate.has_local_steps:
        remark = "overlaps syncs with training, but its outer momentum can raise the loss"
        overlapped = (changed("sync.strategy", remark, name) for name in ("streaming_diloco", "decoupled"))
        yield from _first(overlapped)
    if candidate.mode.splits_layers:
        field = "cross_cluster_pipeline.activation_quantization"
        yield from changed(field, "rounds activations and their gradients", "int8", "int4_int8")
    else:
        also = []
        if replicates_adapters(row.job, candidate) and recipe.sync.error_feedback is None:
            also.append("sync.error_feedback=1.0")
            if len(row.clusters) > 2:
                also.append("sync.requantize=true")
        codecs = [changed("sync.codec", "rounds the updates", "int8", "int4", also=also)]
        if candidate.has_local_steps and replicates_adapters(row.job, candidate):
            codecs.append(changed("sync.codec", "one bit per value raises the loss", "sign"))
        yield from _first(codecs)
    if candidate.uses_replicas:
        intervals = [factor * max(10, candidate.every) for factor in (3, 10, 100)]
        yield from changed("experts.replica_refresh_every", "the replicas are older", *intervals)
    if candidate.sends_tokens:
        yield from changed(
            "experts.dispatch_quantization", "rounds the dispatched tokens", "int8", "int4_int8"
        )
    harm = "ruins a pretrained model" if recipe.model.pretrained else "hides them from most tokens"
    masks = f"masks other clusters' experts, which {harm}"
    if any(candidate.pinned):
        yield from (
            replace(option, is_harmful=True) for option in changed("experts.exchange", masks, "local")
        )
    elif candidate.mode.masks_remote_experts:
        yield from (replace(option, is_harmful=True) for option in changed("placement.policy", masks, "even"))

    modes = [(_compare(row, other, "launch", _describe_mode(other)), other) for other in others]
    for option, plan in sorted(modes, key=lambda pair: pair[0].gain, reverse=True):
        if option.gain < CLEAR_GAIN:
            return
        if overrides := _overrides_for_plan(recipe, row, plan):
            yield replace(option, overrides=overrides)
            return


def _overrides_for_plan(recipe: Recipe, row: PlanRow, plan: PlanRow) -> tuple[str, ...]:
    """Return the overrides that turn a recipe with the plan `row` into `plan`, or none if it rules them out."""
    fields = fields_with_plan(recipe, plan)
    if recipe.train.learning_rate == planned_learning_rate(recipe, row):
        fields["train"]["learning_rate"] = planned_learning_rate(recipe, plan)
    overrides = tuple(overrides_between(written_fields(recipe), fields))
    return () if _with_overrides(recipe, overrides) is None else overrides


def _first(choices: Iterable[Iterator[Alternative]]) -> Iterator[Alternative]:
    """Yield the first alternative that any of the choices has, without predicting the later ones."""
    return itertools.islice(itertools.chain.from_iterable(choices), 1)


def _mildest[Value](
    predict: Callable[[Value], Alternative], values: Sequence[Value]
) -> Iterator[Alternative]:
    """Yield the first of increasingly drastic values with a clear gain, provided that the last has one."""
    if not values or predict(values[-1]).gain < CLEAR_GAIN:
        return
    yield next(option for option in map(predict, values) if option.gain >= CLEAR_GAIN)


def _with_smaller_adapter(
    planner: VariantPlanner, chosen: Variant, variant: Variant, remark: str, override: str
) -> Alternative:
    """Predict a smaller adapter, with which `init` may no longer need to round the experts, or may gain by packing."""
    if variant.packing and planner.may_pack:
        variant = replace(variant, packing=False)  # The run may have become too short to gain by it.
    formats = planner.quantizations[: planner.quantizations.index(chosen.quantization) + 1]
    variants = [replace(variant, quantization=name) for name in formats]
    variants += [replace(option, packing=True) for option in variants if planner.would_pack(option)]
    options = (_replanned(planner, chosen, option, remark, override) for option in variants)
    return max(options, key=lambda option: option.gain)


def _replanned(
    planner: VariantPlanner, chosen: Variant, variant: Variant, remark: str, *overrides: str
) -> Alternative:
    plans = planner.plans(variant)
    return _compare(planner.plans(chosen)[0], plans[0] if plans else None, "init", remark, *overrides)


def _compare(
    proposed: PlanRow, other: PlanRow | None, command: Literal["init", "launch"], remark: str, *overrides: str
) -> Alternative:
    speedup = None
    saving = None
    if other is not None and not other.too_full:
        other = _with_schedule_of(proposed, other, command)
        speedup = other.tokens_per_s / proposed.tokens_per_s
        if proposed.usd_per_hour and other.usd_per_hour:
            saving = speedup * proposed.usd_per_hour / other.usd_per_hour
    return Alternative(overrides=overrides, command=command, remark=remark, speedup=speedup, saving=saving)


def _with_schedule_of(proposed: PlanRow, other: PlanRow, command: Literal["init", "launch"]) -> PlanRow:
    """Let `other` save as it would: `launch` keeps the recipe's schedule, and `init` evaluates about as many times."""
    every = proposed.job.best_checkpoint_every
    if command == "launch":
        return other.with_job(
            best_checkpoint_every=every, checkpoint_interval_s=proposed.job.checkpoint_interval_s
        )
    if every and proposed.job.tokens and other.job.tokens:
        every = math.ceil(every * other.job.steps / proposed.job.steps)
    return other.with_job(best_checkpoint_every=every)


def _with_overrides(recipe: Recipe, overrides: Sequence[str]) -> Recipe | None:
    """Return a recipe with overrides, or None if its other settings rule them out."""
    fields = written_fields(recipe)
    try:
        apply_overrides(fields, Path(RECIPE_FILE), overrides)
        return Recipe.from_dict(fields)
    except ValueError:
        return None


def _predict_with(
    recipe: Recipe, overrides: Sequence[str], sample: LengthSample, shape: ModelShape, fleet: Fleet
) -> PlanRow | None:
    """Predict a recipe with overrides, or return None if the recipe or the planner refuses them."""
    changed = _with_overrides(recipe, overrides)
    if changed is None:
        return None
    try:
        job = sampled_job(changed, sample, shape).model_copy(update={"max_length": None})
        return predict_recipe(changed, job, fleet)
    except ValueError:
        return None


def _describe_mode(row: PlanRow) -> str:
    if row.candidate.uses_replicas:
        return "with frozen replicas, each pinned expert learns from only one cluster's data, at an unmeasured loss"
    quality = "exact" if is_exact(row.candidate) else "not exact"
    if row.penalty.interval is not None and row.penalty.rounded:
        quality = f"about {row.penalty.rounded:.0%} more test loss than exact training"
    return f"{row.name}, {row.placement}, {quality}"


def _describe_workload(planner: VariantPlanner, chosen: Variant, variant: Variant) -> str:
    fraction = truncated_fraction(planner.sample, variant.sequence_length)
    if variant.sequence_length < chosen.sequence_length and fraction:
        return f"truncates {fraction:.1%} of the examples"
    if variant.sequence_length < chosen.sequence_length and planner.sample.is_examples:
        return "holds every sampled example, but may truncate others"
    steps = planner.job(variant).steps
    return f"leaves {steps:,.0f} steps" if math.isfinite(steps) else "changes the tokens per step"
