"""Chooses the size and the architecture of a new model, and finds what would be better than pinning its experts."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.planning.design import scaling
from moe_fragment.planning.design.architecture import MAX_PARAMETERS, MIN_PARAMETERS, Design
from moe_fragment.planning.design.comparison import (
    DISPATCH_OPTIONS,
    OVERLAPPED_REDUCE,
    DesignPlanner,
    LinkOption,
    PlannedDesign,
    narrower_designs,
    with_shortcuts,
)
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.preference import NEARLY_AS_FAST
from moe_fragment.planning.search.recommend import (
    Scope,
    describe_failure,
    describe_missing_hardware,
)
from moe_fragment.schema import ConfigError
from moe_fragment.settings.sync import SyncConfig
from moe_fragment.starter.budget import Budget
from moe_fragment.units import format_count

_PATTERN_FIELDS = ("decoder_sparse_step", "moe_latent_size")
_FIRST_GUESS = 1e9
_PARAMETERS_PER_TOKEN = 256
_SIZE_STEP = 1.5
"""The ratio of neighbouring sizes that are compared for a budget."""


@dataclass(frozen=True, kw_only=True)
class ModelDesigner:
    """Designs a model for one fleet and one text."""

    workload: Callable[[Design], Job]
    """Returns the job of training a design."""
    fleet: Fleet
    object_store: bool
    sync: SyncConfig | None = None
    tokens_per_epoch: float | None
    vocab_size: int | None
    """None if the tokenizer is yet to be trained."""
    given: Mapping[str, Any]
    """The fields of `model.config` that the user has set."""
    budget: Budget | None
    has_given_layout: bool = False
    """Whether the user has decided the placement and the dispatch, so that no plan is applied."""

    def for_size(self, parameters: float) -> PlannedDesign:
        """Return the best design of this size. Raises `ConfigError` if none fits in memory."""
        plain = self._plain(parameters)
        planner = self._planner(plain)
        designs = self._designs(plain)
        if (found := planner.choose(designs) or planner.pipeline(designs[0])) is not None:
            return found
        failure = describe_failure(planner.job, self.fleet, planner.scope)
        if self.sync is None:
            failure += (
                f". {describe_missing_hardware(planner.job, self.fleet, object_store=self.object_store)}"
            )
        raise ConfigError(f"--size: with {format_count(parameters)} parameters, {failure}")

    def for_budget(self) -> PlannedDesign:
        """Return the design of any size with the lowest estimated loss when the budget is spent."""
        # A large vocabulary must not take most of the smallest model.
        floor = max(MIN_PARAMETERS, _PARAMETERS_PER_TOKEN * (self.vocab_size or 0))

        @functools.cache
        def best(rung: int) -> PlannedDesign | None:
            parameters = floor * _SIZE_STEP**rung
            found = self._for_budget(parameters) if floor <= parameters <= MAX_PARAMETERS else []
            return max(filter(self._has_enough_tokens, found), key=self._progress, default=None)

        first = max(0, round(math.log(self._first_size(floor) / floor, _SIZE_STEP)))
        rung = next((rung for rung in range(first, -1, -1) if best(rung)), 0)
        for direction in (-1, 1):
            while self._progress(best(rung + direction)) > self._progress(best(rung)):
                rung += direction
        return best(rung) or self.for_size(floor)

    def tokens(self, chosen: PlannedDesign) -> float | None:
        """Return the tokens that the budget affords and the text provides, or None without a budget."""
        return None if self.budget is None else min(self.budget.tokens(chosen.row), self._available_tokens)

    def notes(self, chosen: PlannedDesign) -> Iterator[str]:
        """Compare `chosen` with the best replicated model, and say if a pipeline is expected to be clearly better."""
        is_given = self._has_given_pattern or self.given.get("moe_shortcut")
        if is_given or chosen.fits_every_cluster or len(self.fleet.sites) == 1:
            return
        plain = chosen.design.plain
        planner = self._planner(plain)
        if (smaller := planner.replicated(plain)) and not chosen.row.candidate.replicates_model:
            yield _compare_with_replicated(chosen, smaller)
        if chosen.is_pipeline:
            return
        # This is the plan that the override gives. It is no pipeline if that would save only minutes.
        pipeline = replace(planner, scope=replace(planner.scope, survives_cluster_loss=False)).plan(plain)
        if pipeline and pipeline.is_pipeline and NEARLY_AS_FAST * pipeline.burden < chosen.burden:
            yield (
                f"a pipeline across the clusters is estimated to reach the same loss "
                f"{pipeline.speedup_over(chosen):.1f} times as fast, but stops while any cluster is lost; for that, "
                "add to init model.config.decoder_sparse_step=1"
            )

    @property
    def allows_pipeline(self) -> bool:
        """Whether the user has asked for full-width experts in every layer, which suit a pipeline across clusters."""
        return self.given.get("decoder_sparse_step") == 1 and self.given.get("moe_latent_size") is None

    @property
    def _has_given_pattern(self) -> bool:
        """Whether the user has chosen the MoE layers or the latent width."""
        return any(field in self.given for field in _PATTERN_FIELDS)

    @property
    def _available_tokens(self) -> float:
        return scaling.MAX_EPOCHS * (self.tokens_per_epoch or math.inf)

    def _first_size(self, floor: float) -> float:
        """Return the size that gets the optimal number of tokens, if it trains as efficiently as a small model."""
        assert self.budget is not None
        parameters = max(floor, _FIRST_GUESS)
        plain = self._plain(parameters)
        if (small := self._planner(plain).plan(plain)) is None:
            return parameters
        optimal = scaling.optimal_tokens(plain.shape)
        growth = min(math.sqrt(self.budget.tokens(small.row) / optimal), self._available_tokens / optimal)
        return min(MAX_PARAMETERS, parameters * growth)

    def _for_budget(self, parameters: float) -> list[PlannedDesign]:
        """Return the best designs with the width and the depth of this size, if the text suffices for it."""
        try:
            plain = self._plain(parameters)
            designs = self._designs(plain)
        except ConfigError:  # The user's fields need a larger model.
            return []
        if self._available_tokens < scaling.optimal_tokens(plain.shape):
            return []
        planner = self._planner(plain)
        if "num_experts" in self.given:
            return list(filter(None, [planner.choose(designs)]))
        return planner.choose_with_any_experts(designs)

    def _has_enough_tokens(self, found: PlannedDesign) -> bool:
        return (self.tokens(found) or 0) >= scaling.MIN_TOKENS_SHARE * scaling.optimal_tokens(
            found.design.shape
        )

    def _progress(self, found: PlannedDesign | None) -> float:
        return found.progress(self.tokens(found) or 0) if found else 0.0

    def _plain(self, parameters: float) -> Design:
        return Design.of_size(
            parameters,
            vocab_size=self.vocab_size,
            hidden_size=self.given.get("hidden_size"),
            num_layers=self.given.get("num_hidden_layers"),
        )

    def _with_given_pattern(self, plain: Design) -> Design:
        step = self.given.get("decoder_sparse_step", 1)
        latent_size = self.given.get("moe_latent_size")
        if step > plain.num_layers:
            raise ConfigError(
                f"model.config.decoder_sparse_step: expected at most the model's {plain.num_layers} layers, got {step}"
            )
        if latent_size is not None and latent_size >= plain.hidden_size:
            raise ConfigError(
                f"model.config.moe_latent_size: must be below hidden_size {plain.hidden_size}, got {latent_size}"
            )
        return replace(plain, sparse_step=step, latent_size=latent_size)

    def _designs(self, plain: Design) -> list[Design]:
        """Return the variants of `plain` that agree with the user's fields, the simplest first."""
        designs = [self._with_given_pattern(plain)] if self._has_given_pattern else [*narrower_designs(plain)]
        if (shortcut := self.given.get("moe_shortcut")) is not None:
            designs = _with_given_shortcut(designs, shortcut)
        if "num_experts" in self.given:
            designs = [designs[0].with_experts(self.given["num_experts"])]
        # A shortcut needs a shared expert, and its gain is known only for a planned layout.
        is_possible = self.given.get("num_shared_experts", 1) and not self.has_given_layout
        return with_shortcuts(designs) if shortcut is None and is_possible else designs

    def _planner(self, plain: Design) -> DesignPlanner:
        scope = Scope(
            object_store=self.object_store,
            survives_cluster_loss=not self.allows_pipeline,
            placements="common",
            sync=self.sync,
        )
        # The cost model does not describe CPUs well enough to trade anything for their speed.
        has_cpus = any(site.accelerator == "cpu" for site in self.fleet.sites)
        prefers_first = has_cpus or self.has_given_layout
        return DesignPlanner(self.workload(plain), self.fleet, scope, self._options, prefers_first)

    @property
    def _options(self) -> tuple[LinkOption, ...]:
        if self.has_given_layout or self.object_store:
            return ()
        return DISPATCH_OPTIONS if self.sync else (OVERLAPPED_REDUCE, *DISPATCH_OPTIONS)


def _with_given_shortcut(designs: Sequence[Design], shortcut: int) -> list[Design]:
    """Give the shortcut to the designs whose MoE layers are far enough apart. Raise `ConfigError` if none are."""
    if possible := with_shortcuts(designs, [shortcut]):
        return possible
    longest = max(design.sparse_step for design in designs)
    raise ConfigError(
        f"model.config.moe_shortcut: expected at most {longest}, the distance between MoE layers, got {shortcut}; "
        f"lower it, or set model.config.decoder_sparse_step={shortcut}"
    )


def _compare_with_replicated(chosen: PlannedDesign, smaller: PlannedDesign) -> str:
    shape = smaller.design.shape
    model = f"a model of {format_count(count(shape).total)} parameters, which every cluster holds whole,"
    speedup = smaller.speedup_over(chosen)
    if speedup < 1:
        return f"{model} is estimated to take {1 / speedup:.1f} times as long to reach the same loss"
    return (
        f"{model} is estimated to reach the same loss {speedup:.1f} times as fast; for that, add to init "
        f"model.config.num_experts={shape.num_experts}"
    )
