"""Has a run's fleet take one of its steps again, as a run beside it; `train/replay.py` is the ranks' part."""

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
    """Take a step of a run again, from the last checkpoint before it; returns the directory of the replay.

    Raises:
        ConfigError: the run has no such step, or cannot take it again like that.
        LaunchError: a cluster ended badly.
    """
    path, directory, launches = replay_launches(log, step, how)
    for overrides in launches[:-1]:
        with contextlib.suppress(
            RunLogError
        ):  # clusters elsewhere had the checkpoint: there is no step to sum up
            launch(path, overrides, quiet=quiet, accepted=True)
    launch(path, launches[-1], quiet=quiet, accepted=True)
    return directory


def replay_launches(log: RunLog, step: int, how: ReplayMode) -> tuple[Path, Path, list[list[str]]]:
    """The run's recipe, the directory of a replay, and the overrides of each launch that it takes; see `replay`."""
    path, run = log.directories[0] / "recipe.yaml", log.directories[0].resolve().parent
    recipe = Recipe.load(path)
    _check(recipe, log, step, how)
    names = (f"{run.name}-replay-{number}" for number in count(1))
    name = next(name for name in names if not run.with_name(name).exists())
    own = [f"name={name}", "train.trackers={}", "train.tensorboard=false", "fabric.copy_share=0"]
    if recipe.run_directory.resolve() != run:
        own.append(f"out={json.dumps(str(run.parent))}")

    def replaying(**more: bool) -> list[str]:
        return [*own, f"train.replay={json.dumps({'of': run.name, 'step': step, **more})}"]

    if how != "uncompressed":
        return path, run.with_name(name), [replaying(elsewhere=how == "elsewhere")]
    is_saved = step == 1 or all(step - 1 in saved_steps(run / cluster) for cluster in log.clusters)
    before = [] if is_saved else [replaying(stop_before=True)]
    return path, run.with_name(name), [*before, [*replaying(), *_uncompressed(recipe)]]


def _uncompressed(recipe: Recipe) -> list[str]:
    """Overrides that leave out whatever the recipe compresses."""
    overrides = ["experts.rows=exact"] * (recipe.experts.rows != "exact")
    if recipe.chain is not None and recipe.chain.rows != "exact":
        overrides.append("chain.rows=exact")
    if not read_codec(recipe.sync.codec).lossless:
        left_out = {"preset", "codec", "error_feedback", "divide_by"}
        sync = recipe.sync.model_dump(mode="json", include=recipe.sync.model_fields_set - left_out)
        overrides.append(f"sync={json.dumps(sync)}")
    return overrides


def _check(recipe: Recipe, log: RunLog, step: int, how: ReplayMode) -> None:
    if step not in log.step_numbers:
        raise ConfigError(
            f"--replay: expected a step of run {log.name}, up to {log.last_complete_step}, got {step}"
        )
    if recipe.sync.is_asynchronous:
        raise ConfigError(
            f"--replay: under sync.strategy {recipe.sync.strategy} what is merged depends on who comes when, so that "
            f"no step comes again"
        )
    if how == "uncompressed" and not _uncompressed(recipe):
        raise ConfigError(f"--how uncompressed: run {log.name} compresses nothing (sync.codec, experts.rows)")
    if how != "elsewhere":
        return
    if len(log.clusters) == 1:
        raise ConfigError(f"--how elsewhere: run {log.name} has only one cluster")
    if recipe.chain is not None:
        raise ConfigError(
            f"--how elsewhere: run {log.name} is a chain, in which only one cluster has each layer"
        )
    experts = recipe.experts
    everywhere = recipe.placement.policy == "replicated"
    if (
        not recipe.sync.is_gradient
        or experts.is_limited
        or experts.home_bias
        or (experts.local_routing_setting and not everywhere)
    ):
        raise ConfigError(
            f"--how elsewhere: the clusters of run {log.name} do not compute the same model, as they train apart or "
            f"prefer their own experts; every evaluation compares those ranks that have the same trunk"
        )
