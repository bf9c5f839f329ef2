"""Replay one step of a run in a separate run directory. `train/replay.py` implements the rank side."""

from __future__ import annotations

import contextlib
import json
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING

from moe_fragment.launch.fleet import launch
from moe_fragment.observe import RunLogError
from moe_fragment.run_directory import saved_steps
from moe_fragment.schema import ConfigError
from moe_fragment.settings.codecs import read_codec
from moe_fragment.settings.recipe import Recipe

if TYPE_CHECKING:
    from moe_fragment.diagnosis.replay_comparison import ReplayMode
    from moe_fragment.observe import RunLog


def replay(log: RunLog, step: int, how: ReplayMode, *, quiet: bool = False) -> Path:
    """Replay a step from the last checkpoint before it, and return the replay's run directory.

    Raises:
        ConfigError: the run has no such step, or does not support this replay mode.
        LaunchError: a cluster failed.
    """
    path, directory, launches = replay_launches(log, step, how)
    for overrides in launches[:-1]:
        with contextlib.suppress(RunLogError):  # no step is logged if remote clusters had the checkpoint
            launch(path, overrides, quiet=quiet, accepted=True)
    launch(path, launches[-1], quiet=quiet, accepted=True)
    return directory


def replay_launches(log: RunLog, step: int, how: ReplayMode) -> tuple[Path, Path, list[list[str]]]:
    """Return the run's recipe path, the replay's directory, and the overrides for each launch that the replay needs."""
    path, run = log.directories[0] / "recipe.yaml", log.directories[0].resolve().parent
    recipe = Recipe.load(path)
    _check(recipe, log, step, how)
    names = (f"{run.name}-replay-{number}" for number in count(1))
    name = next(name for name in names if not run.with_name(name).exists())
    common = [f"name={name}", "train.trackers={}", "train.tensorboard=false", "fabric.copy_share=0"]
    if recipe.run_directory.resolve() != run:
        common.append(f"out={json.dumps(str(run.parent))}")

    def replaying(**more: bool) -> list[str]:
        return [*common, f"train.replay={json.dumps({'of': run.name, 'step': step, **more})}"]

    if how != "uncompressed":
        return path, run.with_name(name), [replaying(elsewhere=how == "elsewhere")]
    is_saved = step == 1 or all(step - 1 in saved_steps(run / cluster) for cluster in log.clusters)
    before = [] if is_saved else [replaying(stop_before=True)]
    return path, run.with_name(name), [*before, [*replaying(), *_uncompressed(recipe)]]


def _uncompressed(recipe: Recipe) -> list[str]:
    """Return overrides that turn off all lossy compression in the recipe."""
    overrides = ["experts.rows=exact"] * (recipe.experts.rows != "exact")
    if recipe.chain is not None and recipe.chain.rows != "exact":
        overrides.append("chain.rows=exact")
    if not read_codec(recipe.sync.codec).lossless:
        excluded = {"preset", "codec", "error_feedback", "divide_by"}
        sync = recipe.sync.model_dump(mode="json", include=recipe.sync.model_fields_set - excluded)
        overrides.append(f"sync={json.dumps(sync)}")
    return overrides


def _check(recipe: Recipe, log: RunLog, step: int, how: ReplayMode) -> None:
    if step not in log.step_numbers:
        raise ConfigError(
            f"--replay: expected a step of run {log.name}, up to {log.last_complete_step}, got {step}"
        )
    if recipe.sync.is_asynchronous:
        raise ConfigError(
            f"--replay: steps of sync.strategy {recipe.sync.strategy} cannot be reproduced, because its outer steps "
            "depend on the order in which clusters arrive"
        )
    if how == "uncompressed" and not _uncompressed(recipe):
        raise ConfigError(
            f"--how uncompressed: run {log.name} compresses nothing (sync.codec, experts.dispatch_quantization)"
        )
    if how != "elsewhere":
        return
    if len(log.clusters) == 1:
        raise ConfigError(f"--how elsewhere: run {log.name} has only one cluster")
    if recipe.chain is not None:
        raise ConfigError(
            f"--how elsewhere: run {log.name} is a cross-cluster pipeline, in which only one cluster has each layer"
        )
    experts = recipe.experts
    replicated = recipe.placement.policy == "replicated"
    if (
        not recipe.sync.is_gradient
        or experts.is_limited
        or experts.home_bias
        or (experts.local_routing_setting and not replicated)
    ):
        raise ConfigError(
            f"--how elsewhere: the clusters of run {log.name} do not compute the same model, as they take local steps "
            "or prefer local experts; rely on evaluation, which compares ranks that have the same trunk"
        )
