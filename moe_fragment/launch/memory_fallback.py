"""The overrides with which a recipe continues after a rank has run out of device memory.

They change only the layout, such as the number of micro-batches, and so not what the model learns. Each failure appends
to the list, and all clusters use the longest list. It is no part of the settings that identify a run.
"""

from __future__ import annotations

import json
import math
import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from moe_fragment.schema import ConfigError, FieldError, parse_yaml
from moe_fragment.settings.activation_checkpointing import (
    SELECTIVE,
    Level,
    format_level,
    saves_more,
    useful_levels,
)
from moe_fragment.settings.deepspeed import offloads
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.recipe import Recipe
from moe_fragment.settings.spelling import apply_override

FALLBACK_FILE = "memory_fallback.json"
NO_SAMPLES = "train.sample_tokens=0"
"""The override after generation has failed, for lack of memory or any other reason."""
_ACCUMULATION = "train.gradient_accumulation_steps"
_NO_OVERLAP = "experts.overlap_forward_backward=false"
_FIRST_FACTOR = 2
_LATER_FACTOR = 4
"""Every attempt loads the model again, so a prediction that is far off is corrected in larger steps."""
_FALLBACK_LEVELS: tuple[Level, ...] = (SELECTIVE, 0.5, True)
"""For the same reason, only one fraction of the layers is tried."""


def with_fallback(recipe: Recipe, overrides: Sequence[str]) -> Recipe:
    """Return `recipe` with `overrides` in effect. Its `dump` still has only the user's settings.

    Raises:
        ConfigError: the recipe does not accept the overrides.
    """
    if not overrides:
        return recipe
    data = parse_yaml(recipe.dump())
    for override in overrides:
        apply_override(data, override)
    changed = Recipe.from_dict(data)
    changed._written = recipe._written
    return changed


def accepts(recipe: Recipe, overrides: Sequence[str]) -> bool:
    """Return whether `recipe` is valid with `overrides`."""
    try:
        with_fallback(recipe, overrides)
    except ConfigError, FieldError:
        return False
    return True


def extend_fallback(
    recipe: Recipe, overrides: Sequence[str], cluster: str, *, in_model: bool
) -> list[str] | None:
    """Return `overrides` followed by the cheapest change that saves memory in `cluster`, or None if none is left.

    `in_model` says whether memory ran out in a forward or backward pass. Activations matter only then.
    """
    current = with_fallback(recipe, overrides)
    was_split = any(override.startswith(_ACCUMULATION) for override in overrides)
    candidates = list(_activation_changes(current, cluster, was_split)) if in_model else []
    candidates += sharding_overrides(current, cluster)
    for override in candidates:
        extended = [*overrides, override]
        if not accepts(recipe, extended):
            continue
        # With several micro-batches, `train.overlap: auto` would keep the activations of two.
        if (
            with_fallback(recipe, extended).experts.overlap_forward_backward
            and not current.experts.overlap_forward_backward
        ):
            extended.append(_NO_OVERLAP)
        return extended
    return None


def _activation_changes(recipe: Recipe, cluster: str, was_split: bool) -> Iterator[str]:
    if recipe.experts.overlap_forward_backward:
        yield _NO_OVERLAP
    if not was_split:
        yield from accumulation_overrides(recipe, cluster, _FIRST_FACTOR)
    yield from checkpointing_overrides(recipe, cluster)
    yield from accumulation_overrides(recipe, cluster, _LATER_FACTOR)
    if recipe.experts.delay_wgrad:
        yield "experts.delay_wgrad=0"


def checkpointing_overrides(recipe: Recipe, cluster: str) -> Iterator[str]:
    """Yield the override for the next level of activation checkpointing, unless all layers are recomputed."""
    useful = useful_levels(recipe.deepspeed_config(cluster)["zero_optimization"]["stage"])
    for level in _FALLBACK_LEVELS:
        if level in useful and saves_more(level, recipe.model.activation_checkpointing):
            yield f"model.activation_checkpointing={format_level(level)}"
            return


def accumulation_overrides(recipe: Recipe, cluster: str, factor: int) -> Iterator[str]:
    """Yield the override for up to `factor` times as many micro-batches, unless each has only one sample."""
    topology = recipe.fleet()
    samples = recipe.train.global_batch_size
    if recipe.mode.splits_batch:
        samples = recipe.batches(topology)[topology.index(cluster)]
    samples_per_rank = math.ceil(samples / _data_parallel_size(recipe, cluster))
    if samples_per_rank > recipe.train.gradient_accumulation_steps:
        yield f"{_ACCUMULATION}={min(factor * recipe.train.gradient_accumulation_steps, samples_per_rank)}"


def sharding_overrides(recipe: Recipe, cluster: str) -> Iterator[str]:
    """Yield overrides that move weights, gradients or optimizer state off a rank's device."""
    engine = recipe.deepspeed_config(cluster)
    section = deepspeed_section(recipe, cluster)
    if _data_parallel_size(recipe, cluster) > 1:
        if not recipe.experts.expert_parallel:
            yield "experts.expert_parallel=true"
        stage = engine["zero_optimization"]["stage"]
        if stage < 3:  # Only stage 3 shards frozen weights.
            yield f"{section}.zero_optimization.stage={stage + 1 if recipe.model.lora is None else 3}"
    if not is_on_cpu(recipe, cluster) and not offloads(engine):
        yield f"{section}.zero_optimization.offload_optimizer.device=cpu"


def deepspeed_section(recipe: Recipe, cluster: str) -> str:
    """Return the path of the field that holds the DeepSpeed configuration of `cluster`."""
    return f"deepspeed.clusters.{cluster}" if cluster in recipe.deepspeed.clusters else "deepspeed.config"


def is_on_cpu(config: FleetConfig, cluster: str) -> bool:
    """Return whether the ranks of `cluster` compute on CPUs."""
    topology = config.fleet()
    return topology.clusters[topology.index(cluster)].accelerator == "cpu"


def _data_parallel_size(recipe: Recipe, cluster: str) -> int:
    topology = recipe.fleet()
    ranks = topology.clusters[topology.index(cluster)].size
    return ranks // (recipe.stages_of(cluster) * recipe.tensor_parallel_size(cluster))


def describe_fallback(overrides: Sequence[str]) -> str:
    """Format `overrides` for display, with only the last value of each field."""
    return " ".join({override.partition("=")[0]: override for override in overrides}.values())


class FallbackFile:
    """Stores the overrides in a cluster's `directory`. They lapse when the recipe or an accelerator changes."""

    def __init__(self, recipe: Recipe, directory: Path) -> None:
        self.path = directory / FALLBACK_FILE
        self._recipe = recipe
        settings, _, _ = recipe.fingerprint().partition("/")
        self._key = [settings, *(cluster.accelerator for cluster in recipe.fleet().clusters)]

    def read(self) -> list[str]:
        """Return the stored overrides. A damaged file counts as empty, because the next failure writes it again."""
        try:
            stored = json.loads(self.path.read_text(encoding="utf-8"))
            overrides = [*map(str, stored["overrides"])] if stored["settings"] == self._key else []
        except OSError, ValueError, LookupError, TypeError, RecursionError:
            return []
        return overrides if accepts(self._recipe, overrides) else []

    def write(self, overrides: Sequence[str]) -> None:
        """Replace the stored overrides atomically. Several ranks may do so at once."""
        self.path.parent.mkdir(parents=True, exist_ok=True)
        partial = self.path.with_suffix(f".{os.urandom(4).hex()}.partial")
        partial.write_text(json.dumps({"settings": self._key, "overrides": [*overrides]}), encoding="utf-8")
        partial.replace(self.path)
