"""Chooses the size and the architecture of a new model, and finds what would be better than pinning its experts."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.planning.design import scaling
from moe_fragment.planning.design.architecture import MAX_PARAMETERS, MIN_PARAMETERS, Design
from moe_fragment.planning.design.comparison import DesignPlanner, PlannedDesign, narrower_designs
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
_SIZE_ROUNDS = 4
_SIZE_TOLERANCE = 1.15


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

    def for_size(self, parameters: float) -> PlannedDesign:
        """Return the best design of this size. Raises `ConfigError` if none fits in memory."""
        if (found := self._choose(parameters)) is not None:
            return found
        plain = self._plain(parameters)
        planner = self._planner(plain)
        failure = describe_failure(planner.job, self.fleet, planner.scope)
        if self.sync is None:
            failure += (
                f". {describe_missing_hardware(planner.job, self.fleet, object_store=self.object_store)}"
            )
        raise ConfigError(f"--size: with {format_count(parameters)} parameters, {failure}")

    def for_budget(self) -> PlannedDesign:
        """Return the largest design that fits in memory, and for which the budget and the text give enough tokens."""
        # A large vocabulary must not take most of the smallest model.
        floor = max(MIN_PARAMETERS, _PARAMETERS_PER_TOKEN * (self.vocab_size or 0))
        parameters = max(floor, _FIRST_GUESS)
        ceiling = MAX_PARAMETERS
        best = None
        rounds = 0
        while rounds < _SIZE_ROUNDS:
            found = self._choose(parameters)
            if found is None:
                if parameters <= floor:
                    return self.for_size(parameters)
                ceiling = parameters = max(floor, parameters / 1.5)
                continue
            best = found
            rounds += 1
            wanted = min(ceiling, max(floor, parameters * self._growth(found)))
            if 1 / _SIZE_TOLERANCE < wanted / parameters < _SIZE_TOLERANCE:
                break
            parameters = wanted
        assert best is not None
        return best

    def tokens(self, chosen: PlannedDesign) -> float | None:
        """Return the tokens that the budget affords and the text provides, or None without a budget."""
        return None if self.budget is None else min(self.budget.tokens(chosen.row), self._available_tokens)

    def notes(self, chosen: PlannedDesign) -> Iterator[str]:
        """Say if a smaller replicated model or a pipeline is expected to be clearly better than `chosen`."""
        is_given = self._has_given_pattern or self.given.get("moe_shortcut")
        if is_given or chosen.fits_every_cluster or len(self.fleet.sites) == 1:
            return
        plain = replace(chosen.design, sparse_step=1, latent_size=None, shortcut=0)
        planner = self._planner(plain)
        smaller = planner.replicated(plain)
        if smaller and NEARLY_AS_FAST * smaller.burden < chosen.burden:
            shape = smaller.design.shape
            yield (
                f"a model of {format_count(count(shape).total)} parameters, which every cluster holds whole, is "
                f"estimated to reach the same loss {smaller.speedup_over(chosen):.1f} times as fast; for that, add "
                f"to init model.config.num_experts={shape.num_experts}"
            )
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

    def _growth(self, found: PlannedDesign) -> float:
        """Return the factor by which a model must grow to get the optimal number of tokens per parameter."""
        assert self.budget is not None
        optimal = scaling.optimal_tokens(found.design.shape)
        return min(math.sqrt(self.budget.tokens(found.row) / optimal), self._available_tokens / optimal)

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

    def _choose(self, parameters: float) -> PlannedDesign | None:
        plain = self._plain(parameters)
        designs = list(narrower_designs(plain))
        if self._has_given_pattern:
            designs = [self._with_given_pattern(plain)]
        if shortcut := self.given.get("moe_shortcut"):
            designs = _with_shortcut(designs, shortcut)
        if "num_experts" in self.given:
            designs = [design.with_experts(self.given["num_experts"]) for design in designs[:1]]
        planner = self._planner(plain)
        return planner.choose(designs) or planner.pipeline(designs[0])

    def _planner(self, plain: Design) -> DesignPlanner:
        scope = Scope(
            object_store=self.object_store,
            survives_cluster_loss=not self.allows_pipeline,
            placements="common",
            sync=self.sync,
        )
        return DesignPlanner(self.workload(plain), self.fleet, scope)


def _with_shortcut(designs: Sequence[Design], shortcut: int) -> list[Design]:
    """Give the shortcut to the designs whose MoE layers are far enough apart. Raise `ConfigError` if none are."""
    longest = max(design.sparse_step for design in designs)
    if shortcut > longest:
        raise ConfigError(
            f"model.config.moe_shortcut: expected at most {longest}, the distance between MoE layers, got {shortcut}; "
            f"lower it, or set model.config.decoder_sparse_step={shortcut}"
        )
    return [replace(design, shortcut=shortcut) for design in designs if design.sparse_step >= shortcut]
