"""What the user has asked `init` for, and how the overrides apply to a recipe."""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from moe_fragment.settings.files import apply_overrides
from moe_fragment.settings.recipe import Recipe
from moe_fragment.settings.spelling import standard_path
from moe_fragment.settings.strategies import ALL_REDUCE, STRATEGIES, StrategyName
from moe_fragment.settings.sync import SyncConfig
from moe_fragment.shipped import RECIPE_FILE
from moe_fragment.starter.budget import Budget
from moe_fragment.starter.hardware import Hardware
from moe_fragment.starter.own_model import OwnModel
from moe_fragment.train.preflight.planned_recipe import PLANNED_SECTIONS, written_fields

LAYOUT_SECTIONS = tuple(section for section in PLANNED_SECTIONS if section != "sync")
"""An override of one of these sections leaves all of them to the user."""
_PRETRAINING_STRATEGIES: tuple[StrategyName, ...] = ("diloco", "streaming_diloco")
_FINE_TUNING_STRATEGIES: tuple[StrategyName, ...] = ("local_sgd", *_PRETRAINING_STRATEGIES)


@dataclass(frozen=True, kw_only=True)
class Request:
    """The arguments of `init`."""

    name: str
    model: str | None
    """None for a new model."""
    data: str | Mapping[str, Mapping[str, Any]]
    """The path of one local dataset, or the fields of each dataset by name."""
    is_placeholder_data: bool
    """Whether the user is expected to replace the data, whose lengths then say nothing."""
    hardware: Hardware
    bucket: str | None
    overrides: Sequence[str]
    adapter: str | None = None
    """The adapter to continue."""
    origin: str | None = None
    """The step and the run whose export the recipe starts from."""
    data_fields: Mapping[str, Any] = field(default_factory=dict)
    """Fields of the `data` section that the model needs."""
    size: float | None = None
    """The total parameters of a new model."""
    budget: Budget | None = None
    own_model: OwnModel | None = None
    """How `model` was pre-trained, if this package did that."""
    trains_all_weights: bool = False
    """Whether a pretrained model is fine-tuned without LoRA by default."""

    @property
    def domains(self) -> dict[str, dict[str, Any]]:
        """The recipe's `data.domains` before the overrides."""
        if isinstance(self.data, str):
            return {"train": {"source": "files", "files": self.data}}
        return {name: dict(fields) for name, fields in self.data.items()}

    def sets(self, *paths: str) -> bool:
        """Return whether an override sets one of these fields or sections, or a part of one."""
        return any(f"{name}.".startswith(f"{path}.") for name in self._fields for path in paths)

    def decides(self, *paths: str) -> bool:
        """Like `sets`, but an override of a whole section also counts for each of its fields."""
        is_enclosed = any(path.startswith(f"{name}.") for name in self._fields for path in paths)
        return is_enclosed or self.sets(*paths)

    def replaces(self, *sections: str) -> bool:
        """Return whether an override replaces one of these sections as a whole."""
        return any(name in sections for name in self._fields)

    @property
    def sets_layout(self) -> bool:
        """Whether an override sets one of the sections that are planned together, other than `sync`."""
        return self.sets(*LAYOUT_SECTIONS)

    def given_sync(self, recipe: Recipe) -> SyncConfig | None:
        """Return the `sync` section of a recipe with several clusters, if an override sets any part of it."""
        if not self.sets("sync") or len(recipe.fleet().names) == 1:
            return None
        # In `recipe.sync`, what `train.overlap: auto` has chosen for the unplanned layout would count as given.
        return SyncConfig.model_validate(written_fields(recipe).get("sync", {}))

    @property
    def is_asynchronous(self) -> bool:
        """Whether an override selects an asynchronous sync strategy."""
        name = self._sync_fields.get("strategy")
        return any(name == known and strategy.asynchronous for known, strategy in STRATEGIES.items())

    @property
    def implied_strategy(self) -> StrategyName | None:
        """The strategy with local steps that overrides such as `sync.every` call for, if they name none."""
        sync = self._sync_fields
        given = {SyncConfig.documented_name(name) for name in sync}
        if given <= STRATEGIES[ALL_REDUCE].options or sync.get("every") == 1:
            return None
        names = _PRETRAINING_STRATEGIES if self.model is None else _FINE_TUNING_STRATEGIES
        return next((name for name in names if given <= STRATEGIES[name].options), None)

    def build(self, fields: dict[str, Any]) -> Recipe:
        """Return the recipe with these fields and the overrides, which win."""
        fields = copy.deepcopy(fields)
        apply_overrides(fields, Path(RECIPE_FILE), self.overrides)
        return Recipe.from_dict(fields, where=self.name)

    def update(self, recipe: Recipe, section: str, **values: Any) -> Recipe:
        """Return `recipe` with new values in one section, except where an override says otherwise."""
        fields = written_fields(recipe)
        fields[section] = fields.get(section, {}) | values
        return self.build(fields)

    @property
    def _sync_fields(self) -> dict[str, Any]:
        """The `sync` section that the overrides alone would give."""
        named = zip(self.overrides, self._fields, strict=True)
        fields: dict[str, Any] = {}
        apply_overrides(
            fields, Path(RECIPE_FILE), [each for each, name in named if name.split(".")[0] == "sync"]
        )
        sync = fields.get("sync")
        return SyncConfig.normalize(sync) if isinstance(sync, Mapping) else {}

    @property
    def _fields(self) -> list[str]:
        return [standard_path(override.partition("=")[0]) for override in self.overrides]
