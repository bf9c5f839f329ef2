"""The number of steps of a run that gives `train.epochs`.

Only the ranks can count sequences. They record the result in each cluster's run directory, where the launcher reads it.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from fractions import Fraction
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe

_RECORD = "data.json"


class DomainRecord(BaseModel):
    """What other clusters learn about a domain."""

    fingerprint: str
    sequences: int


class DataRecord(BaseModel):
    """The data of the whole fleet at the latest start."""

    domains: dict[str, DomainRecord] = {}
    steps: int = 0
    settings: list[Any] = []
    """The `step_settings` that `steps` was computed for."""

    @staticmethod
    def read(directory: Path) -> DataRecord:
        """Read a cluster's record. A missing or damaged one is empty; the next start writes it again."""
        try:
            return DataRecord.model_validate_json((directory / _RECORD).read_bytes())
        except (OSError, ValueError):
            return DataRecord()

    def write(self, directory: Path) -> None:
        """Replace a cluster's record atomically."""
        partial = directory / f".{_RECORD}.partial"
        try:
            partial.write_text(self.model_dump_json(indent=1), encoding="utf-8")
            partial.replace(directory / _RECORD)
        except OSError as error:
            raise ConfigError(f"{directory / _RECORD}: cannot be written ({error.strerror})") from None


def step_settings(recipe: Recipe) -> list[Any]:
    """Return the settings that determine the number of steps, as JSON values."""
    data = {name: value for name, value in recipe.facts().items() if name.startswith("recipe data.")}
    return [recipe.train.epochs, list(recipe.batches(recipe.fleet())), data]


def total_steps(recipe: Recipe) -> int:
    """Return the steps of the whole run, or 0 if the ranks have not yet derived them from `train.epochs`."""
    if recipe.train.steps:
        return recipe.train.steps
    settings = step_settings(recipe)
    records = (DataRecord.read(recipe.run_directory / name) for name in recipe.fleet().names)
    return next((record.steps for record in records if record.settings == settings), 0)


def recorded_steps(directories: Iterable[Path]) -> int:
    """Return the steps that the latest start recorded in these cluster directories, or 0 if none did."""
    return max((DataRecord.read(directory).steps for directory in directories), default=0)


def sampling_rates(recipe: Recipe) -> dict[str, dict[str, Fraction]]:
    """Return the mean number of sequences per step, by domain and by cluster that gives the domain a weight."""
    topology = recipe.fleet()
    mixtures = recipe.data.mixtures(topology.names)
    rates: dict[str, dict[str, Fraction]] = {name: {} for name in recipe.data.domains}
    for cluster, batch in zip(topology.names, recipe.batches(topology), strict=True):
        weights = {name: Fraction(str(weight)) for name, weight in mixtures[cluster].items() if weight}
        for name, weight in weights.items():
            rates[name][cluster] = batch * weight / sum(weights.values())
    return rates


def steps_for_epochs(recipe: Recipe, sequences: Mapping[str, int]) -> int:
    """Return the steps after which each domain, with these numbers of sequences, was read `train.epochs` times."""
    epochs = Fraction(str(recipe.train.epochs))
    rates = {name: sum(by_cluster.values()) for name, by_cluster in sampling_rates(recipe).items()}
    return max(math.ceil(epochs * sequences[name] / rate) for name, rate in rates.items() if rate)
