"""Derive a run's number of training steps from the recipe field `train.epochs`.

Only the training ranks know how many sequences each dataset has. They record the result in each cluster's run
directory, where the launcher reads it.
"""

from __future__ import annotations

import glob
import math
import os
from collections.abc import Iterable, Mapping
from fractions import Fraction
from pathlib import Path
from typing import Any

from moe_fragment.catalog.early_stop import EarlyStop, early_stop_written_at_ns
from moe_fragment.run_directory import read_total_steps, total_steps_written_at_ns
from moe_fragment.schema import ConfigError, load_yaml
from moe_fragment.settings.data_record import DATA_RECORD
from moe_fragment.settings.data_record import DataRecord as DataRecord
from moe_fragment.settings.recipe import Recipe
from moe_fragment.settings.stage import describe_new_stage


def step_settings(recipe: Recipe) -> list[Any]:
    """Return the settings that determine the number of steps, as JSON values."""
    data = {name: value for name, value in recipe.facts().items() if name.startswith("recipe data.")}
    return [recipe.train.epochs, list(recipe.batches(recipe.fleet())), data]


def recorded_at_ns(directory: Path) -> int:
    """Return the modification time of `data.json` in a cluster's run directory, or 0 if the file is missing."""
    try:
        return (directory / DATA_RECORD).stat().st_mtime_ns
    except OSError:
        return 0


def file_bytes(recipe: Recipe, cluster: str) -> dict[str, int]:
    """Return the size in bytes of each dataset that `cluster` trains on.

    Datasets that have no files on this host are omitted.
    """
    sizes = {}
    for name, readers in recipe.data_readers().items():
        if cluster not in readers or not (pattern := recipe.data.paths(name, cluster).get("files")):
            continue
        pattern = os.path.expanduser(pattern)
        matches = [pattern] if os.path.exists(pattern) else glob.glob(pattern, recursive=True)
        below = (path for match in matches for path in glob.iglob(f"{glob.escape(match)}/**", recursive=True))
        if files := [*filter(os.path.isfile, matches)] or [*filter(os.path.isfile, below)]:
            sizes[name] = sum(map(os.path.getsize, files))
    return sizes


def files_changed(recipe: Recipe, cluster: str) -> bool:
    """Return whether any dataset of `cluster` has changed in size since the cluster last started training.

    Only files on this host are checked.
    """
    recorded = DataRecord.read(recipe.run_directory / cluster).file_bytes
    return any(recorded.get(name, size) != size for name, size in file_bytes(recipe, cluster).items())


def total_steps(recipe: Recipe, cluster: str | None = None) -> int:
    """Return the total number of training steps, or 0 if it is not known yet.

    With `train.epochs`, the ranks compute the number at startup and write it to each cluster's `data.json`. They update
    `total_steps` beside it whenever a failure changes the number. `cluster` selects whose files are read. The default
    is the newest, because a cluster that has left the run may have stale files.

    If early stopping has ended the run and `recipe` does not reopen it, the result is the step at which it did.
    """
    directories = [recipe.run_directory / name for name in ([cluster] if cluster else recipe.fleet().names)]
    stop = EarlyStop.read(max(directories, key=early_stop_written_at_ns))
    if stop is not None and stop.applies_with(recipe.train.early_stopping_patience):
        return stop.step
    if recipe.train.steps:
        return recipe.train.steps
    settings = step_settings(recipe)
    for directory in sorted(directories, key=_updated_at_ns, reverse=True):
        record = DataRecord.read(directory)
        if record.settings == settings:
            return record.steps if EarlyStop.read(directory) else read_total_steps(directory) or record.steps
    return 0


def _updated_at_ns(directory: Path) -> int:
    return max(recorded_at_ns(directory), total_steps_written_at_ns(directory))


def recorded_steps(directories: Iterable[Path]) -> int:
    """Return the largest total step count in the `data.json` files of these directories, or 0 if there is none."""
    return max((DataRecord.read(directory).steps for directory in directories), default=0)


def sampling_rates(recipe: Recipe) -> dict[str, dict[str, Fraction]]:
    """Return the average number of sequences per step that each cluster reads from each dataset.

    The result has the form `{dataset: {cluster: sequences}}`. A dataset lists only the clusters that sample from it.
    """
    topology = recipe.fleet()
    mixtures = recipe.data.mixtures(topology.names)
    rates: dict[str, dict[str, Fraction]] = {name: {} for name in recipe.data.domains}
    for cluster, batch in zip(topology.names, recipe.batches(topology), strict=True):
        weights = {name: Fraction(str(weight)) for name, weight in mixtures[cluster].items() if weight}
        for name, weight in weights.items():
            rates[name][cluster] = batch * weight / sum(weights.values())
    return rates


def steps_for_epochs(recipe: Recipe, sequences: Mapping[str, int]) -> int:
    """Return the steps needed to read every dataset `train.epochs` times. `sequences` gives each dataset's length."""
    epochs = Fraction(str(recipe.train.epochs))
    if recipe.data.mixes_by_size:
        return math.ceil(epochs * sum(sequences.values()) / recipe.train.global_batch_size)
    rates = _fleet_rates(recipe)
    return max(math.ceil(epochs * sequences[name] / rate) for name, rate in rates.items() if rate)


def count_passes(recipe: Recipe, sequences: Mapping[str, float], steps: int) -> dict[str, float]:
    """Return how often a run of `steps` reads each dataset. `sequences` gives each dataset's length."""
    if recipe.data.mixes_by_size:
        return dict.fromkeys(
            recipe.data.domains, steps * recipe.train.global_batch_size / sum(sequences.values())
        )
    return {name: float(steps * rate / sequences[name]) for name, rate in _fleet_rates(recipe).items()}


def check_resumable(recipe: Recipe, directory: Path, step: int) -> None:
    """Check that a run that uses `train.epochs` can resume from `step` with `recipe`.

    Epochs are converted to steps by assuming that each dataset is read at a constant rate. `recipe` is therefore
    compared with the previous recipe, which is stored in `directory`. Nothing is written.

    Raises:
        ConfigError: the number of sequences that a step takes from a dataset has changed, or the run is already past
            its last step.
    """
    if recipe.data.has_corpora:  # Each has its own position.
        return
    try:
        previous = recipe.from_dict(load_yaml(directory / "recipe.yaml"))
    except ConfigError:
        previous = recipe  # this cluster has lost its disk; the others check
    advice = (
        f"but must stay constant in a run that uses train.epochs. To resume run {recipe.name} from step {step}, "
        "undo the change or set train.steps instead of train.epochs. To start a new run, choose another name"
    )
    if previous.train.global_batch_size != recipe.train.global_batch_size:
        raise ConfigError(
            f"train.global_batch_size: changed from {previous.train.global_batch_size} to "
            f"{recipe.train.global_batch_size}, {advice}"
        )
    previous_rates = _fleet_rates(previous)
    for name, rate in _fleet_rates(recipe).items():
        if rate != (before := previous_rates.get(name, Fraction())):
            raise ConfigError(
                f"data.domains.{name}: this dataset's share of the batch depends on its weight, data.mixture, "
                f"and train.shares or the cluster sizes. The share changed from {float(before):g} to "
                f"{float(rate):g} sequences per step, {advice}"
            )
    if step > recipe.train.steps:
        raise ConfigError(
            f"train.epochs: training for {recipe.train.epochs:g} epochs ends at step "
            f"{recipe.train.steps}, but run {recipe.name} has already trained on {step} full batches; raise "
            f"train.epochs. {describe_new_stage(recipe)}"
        )


def _fleet_rates(recipe: Recipe) -> dict[str, Fraction]:
    return {name: sum(rates.values(), Fraction()) for name, rates in sampling_rates(recipe).items()}
