"""Where a run goes on, and whether a checkpoint is one of this run."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from moe_fragment.checkpoint.format import Checkpoint, CheckpointError
from moe_fragment.fabric import FleetError
from moe_fragment.optim.lr_schedule import learning_rate
from moe_fragment.placement import Placement
from moe_fragment.schema import ConfigError, load_yaml
from moe_fragment.settings.epochs import DataRecord
from moe_fragment.settings.recipe import TrainConfig

Absent = Mapping[int, Collection[int]]
"""By step, indices of the clusters that took no part in it."""


def newest_common(
    run: str, clusters: Sequence[str], saved: Sequence[Sequence[int]], absent: Absent | None = None
) -> tuple[int | None, list[int]]:
    """The newest step that all clusters have saved which took part in it and have saved any; and the indices of those
    that have not saved it.

    Args:
        run: its name.
        clusters: their names.
        saved: steps of each.
        absent: see there; None if nobody ever was.

    Returns:
        None and nobody when no cluster has saved any.

    Raises:
        FleetError: there are checkpoints, but no common one.
    """
    if not any(saved):
        return None, []
    for step in sorted(set().union(*saved), reverse=True):
        without = [cluster for cluster, steps in enumerate(saved) if step not in steps]
        if all(not saved[cluster] or cluster in (absent or {}).get(step, ()) for cluster in without):
            return step, without
    each = ", ".join(f"{name} {list(steps)}" for name, steps in zip(clusters, saved, strict=True))
    raise FleetError(f"run {run} has checkpoints, but none that all clusters have: {each}")


def newest_whole(
    run: str,
    clusters: Sequence[str],
    saved: Sequence[Sequence[int]],
    damage: Callable[[int], Sequence[str | None]],
    absent: Absent | None = None,
) -> tuple[int | None, list[int], list[str]]:
    """`newest_common`, passing over steps of which a cluster's checkpoint is damaged.

    Args:
        run, clusters, saved, absent: see there.
        damage: what is wrong with each cluster's checkpoint of a step, if anything is; asked once for each.

    Returns:
        the step, the clusters without any checkpoint, and what is damaged.

    Raises:
        FleetError: nothing is left to go on from.
    """
    left = [list(steps) for steps in saved]
    damages: list[str] = []
    known: dict[int, Sequence[str | None]] = {}
    while True:
        try:
            step, without = newest_common(run, clusters, left, absent)
        except FleetError as error:
            raise FleetError("; ".join([*damages, str(error)])) from None
        if step is None and damages:
            raise FleetError(
                f"{'; '.join(damages)}; run {run} has no other checkpoint: choose another name to begin anew"
            )
        if step is None:
            return None, [], []
        if step not in known:
            known[step] = damage(step)
        whole = True
        for name, steps, sentence in zip(clusters, left, known[step], strict=True):
            if sentence and step in steps:  # where it is not, that has been said, and others will give it
                whole = False
                steps.remove(step)
                damages.append(f"cluster {name}: {sentence}")
        if whole:
            return step, without, damages


def rate_changed(directory: Path, train: TrainConfig, step: int) -> str | None:
    """What to say where a run goes on with another learning rate than its schedule would have had before.

    Args:
        directory: run directory of a cluster, which still has the recipe of the life before.
        train: of this life.
        step: that it goes on from.
    """
    try:
        before = TrainConfig(**load_yaml(directory / "recipe.yaml")["train"])
    except (ConfigError, ValidationError, KeyError, TypeError):
        return None
    if before.epochs:
        before = before.model_copy(update={"steps": DataRecord.read(directory).steps or train.steps})
    there, here = learning_rate(before, step), learning_rate(train, step)
    if step >= train.steps or math.isclose(there, here, rel_tol=1e-6):
        return None
    changed = [
        f"train.{field} was {getattr(before, field)} and is {getattr(train, field)}"
        for field in ("steps", "schedule", "learning_rate", "min_learning_rate", "warmup_steps")
        if getattr(before, field) != getattr(train, field)
    ]
    why = ", ".join(changed)
    said = f"the learning rate goes on at {here:.3g}, where it would have been {there:.3g} before ({why})"
    if here < there:
        return said
    return (
        f"{said}; a lower train.learning_rate makes that jump smaller, and train.schedule: constant has none"
    )


_HARMLESS = re.compile(
    r"_name_or_path|transformers_version|dtype|use_cache|.*dropout|.*_coef|router_bias_update_rate|output_.*"
)
"""Fields of a model's configuration that may change between lives: they leave its outputs as they are."""

_ADDED = {"n_group": 1, "topk_group": 1}
"""Fields that FragmentMoe has got since, which older checkpoints lack, and what they mean there."""


def check_fits(
    checkpoint: Checkpoint,
    cluster: str,
    placement: Placement | None,
    sizes: Mapping[str, int],
    model: Mapping[str, Any],
) -> None:
    """Refuse a checkpoint of another cluster, placement or model.

    Args:
        checkpoint: of this cluster, as its place in the run directory says.
        cluster, placement: of this run; None where another placement will do, and so other experts.
        sizes: elements of every canonical parameter of the model.
        model: its transformers configuration.

    Raises:
        CheckpointError: the first difference.
    """
    manifest = checkpoint.manifest
    if manifest.cluster != cluster:
        raise CheckpointError(f"{checkpoint.path}: was written by cluster {manifest.cluster}, not {cluster}")
    if placement is not None and manifest.placement != placement:
        raise CheckpointError(f"{checkpoint.path}: was written under another placement than the recipe's")
    for name in sorted({*sizes, *manifest.sizes}):
        there, here = manifest.sizes.get(name), sizes.get(name)
        if there != here and (placement is not None or (there and here)):
            raise CheckpointError(
                f"{checkpoint.path}: is of another model than the recipe's: {name} has {there or 'no'} elements there, "
                f"{here or 'none'} here"
            )
    if differs := other_model(manifest.model, model):
        raise CheckpointError(f"{checkpoint.path}: {differs}")


def other_model(there: Mapping[str, Any], here: Mapping[str, Any]) -> str:
    """The first difference that matters between the configurations of a checkpoint's model and of a recipe's; empty if
    there is none.
    """
    now = json.loads(json.dumps(here, default=str))
    for field in sorted({*now, *there}):
        own = now.get(field)
        theirs = there.get(field, _ADDED.get(field) if field in now else None)
        if theirs != own and not _HARMLESS.fullmatch(field):
            return f"is of another model than the recipe's: {field} is {theirs!r} there, {own!r} here"
    return ""
