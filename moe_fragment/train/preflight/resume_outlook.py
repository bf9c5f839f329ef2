"""Says what a launch would do with the checkpoints that a run already has on this machine."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from moe_fragment.catalog.restore import Policy, plan_restore
from moe_fragment.catalog.run import list_run
from moe_fragment.checkpoint.format import Manifest
from moe_fragment.data.lane_pool import SourceLanes
from moe_fragment.data.lane_state import LaneState, check_same_settings, load_data_state
from moe_fragment.run_directory import MANIFEST, checkpoint_path, read_manifest, saved_steps
from moe_fragment.schema import ConfigError, load_yaml
from moe_fragment.settings.epochs import DataRecord, check_resumable, files_changed, total_steps
from moe_fragment.settings.recipe import Recipe
from moe_fragment.settings.stage import describe_new_stage
from moe_fragment.settings.strategies import SyncKind
from moe_fragment.train.preflight.corpus_outlook import CorpusPositions


@dataclass(frozen=True)
class Outlook:
    """The step from which a launch would continue, the number of steps left if that is known, and a description."""

    resume_step: int
    steps_left: int | None
    message: str = ""
    passes: Mapping[str, str] = field(default_factory=dict)
    """Says how often each corpus is read, if that is known."""


def resume_outlook(recipe: Recipe, preview: Mapping[str, Any]) -> Outlook:
    """Return what a launch would train. `preview` is the result of `data_preview.preview`.

    Raises:
        ConfigError: the launch would refuse to resume.
    """
    steps = preview["steps"]
    step = _resume_step(recipe)
    if not step:
        passes = CorpusPositions.of(recipe, preview, ()).describe(recipe, steps) if steps else {}
        return Outlook(0, steps, _describe_bucket(recipe), passes)
    _check_sync(recipe, step)
    saved = _saved_corpora(recipe, step, preview)
    corpora = CorpusPositions.of(recipe, preview, saved) if saved else CorpusPositions()
    has_new_data = _has_new_data(recipe, preview)
    if steps is not None:
        _check_length(recipe, step, steps, has_new_data=has_new_data)
        if not has_new_data:  # failures add steps to the epochs, and early stopping removes some
            steps = total_steps(recipe) or (
                step + corpora.steps_to_finish(recipe) if corpora.lengths else steps
            )
    left = None if steps is None else max(0, steps - step)
    if left == 0:
        message = f"Run {recipe.name} has finished at step {step:,}, so a launch trains nothing."
    else:
        action = "rolls back to" if step == recipe.train.resume_step else "resumes from"
        more = "" if left is None else f", and trains {left:,} more steps"
        message = f"A launch {action} the checkpoint of step {step:,}{more}."
    if has_new_data:
        effect = (
            ""
            if left == 0
            else ", but reading continues at the old position, so examples are skipped or repeated"
        )
        message += f" The data has changed{effect}. {describe_new_stage(recipe)}"
    return Outlook(step, left, message, {} if left is None else corpora.describe(recipe, left))


def _resume_step(recipe: Recipe) -> int:
    directories = [recipe.run_directory / name for name in recipe.fleet().names]
    policy = Policy(
        step=recipe.train.resume_step,
        settings=recipe.fingerprint(),
        max_staleness=recipe.fabric.max_expert_staleness,
    )
    catalog = list_run(directories, with_remote=True)
    state = plan_restore(catalog, policy=policy).state if catalog.pieces else None
    return 0 if state is None else state.step


def _describe_bucket(recipe: Recipe) -> str:
    """A dry run contacts no bucket, so it can only point to it."""
    address = recipe.remote_storage_path
    if address is None:
        return ""
    command = shlex.join(["moe-fragment", "status", address])
    return f"If {address} has checkpoints, a launch resumes from them; see `{command}`."


def _has_new_data(recipe: Recipe, preview: Mapping[str, Any]) -> bool:
    """Return whether the datasets on this machine differ from those of the run's last start."""
    if recipe.data.has_corpora:  # `_saved_corpora` refuses the changes that would matter.
        return False
    fingerprints = {domain["name"]: domain.get("fingerprint") for domain in preview["domains"]}
    for cluster in recipe.fleet().names:
        directory = recipe.run_directory / cluster
        recorded = DataRecord.read(directory).domains
        known = [name for name in recorded if fingerprints.get(name)]
        if any(fingerprints[name] != recorded[name].fingerprint for name in known):
            return True
        if not known and (files_changed(recipe, cluster) or _names_other_data(recipe, cluster)):
            return True
    return False


def _names_other_data(recipe: Recipe, cluster: str) -> bool:
    try:
        previous = recipe.from_dict(load_yaml(recipe.run_directory / cluster / "recipe.yaml"))
    except ConfigError:
        return False
    return previous.data.domains != recipe.data.domains


def _check_length(recipe: Recipe, step: int, steps: int, *, has_new_data: bool) -> None:
    """Raise the error with which the ranks would refuse the run's length."""
    if not recipe.train.epochs:
        if step > steps:
            raise ConfigError(
                f"train.steps: expected at least {step}, which run {recipe.name} has already reached, got {steps}; "
                f"raise train.steps. {describe_new_stage(recipe)}"
            )
        return
    if (saved := _find_manifest(recipe, step)) is None:
        return
    directory, manifest = saved
    state = load_data_state(manifest.progress().data_state)
    check_resumable(
        recipe.with_steps(steps), directory, state.count_full_steps(step, recipe.train.global_batch_size)
    )
    if has_new_data and step < state.last_step:
        raise ConfigError(
            f"data: the training data or its settings changed since step {step}, so run {recipe.name} would skip "
            f"some examples and repeat others. Restore the data to finish its epochs. {describe_new_stage(recipe)}"
        )


def _saved_corpora(recipe: Recipe, step: int, preview: Mapping[str, Any]) -> list[SourceLanes]:
    """Return the saved positions of the corpora. Refuse one that cannot continue from there, as the ranks would."""
    saved = _find_manifest(recipe, step)
    state = saved and load_data_state(saved[1].progress().data_state)
    if not isinstance(state, LaneState):
        return []
    current = {domain["name"]: domain.get("settings") or {} for domain in preview["domains"]}
    for source in state.ledger.lanes.sources:
        check_same_settings(source.name, source.settings, current.get(source.name, {}))
    return state.ledger.lanes.sources


def _check_sync(recipe: Recipe, step: int) -> None:
    """Refuse a sync strategy that cannot use the checkpoint's sync state, as the ranks would."""
    if (saved := _find_manifest(recipe, step)) is None:
        return
    _, manifest = saved
    written = SyncKind.of_checkpoint(manifest.sync)
    if written != recipe.sync.kind:
        raise ConfigError(
            f"sync.strategy: the checkpoint of step {step:,} was written with {written.value}, so "
            f"{recipe.sync.strategy} cannot resume from it; restore the previous sync settings. "
            f"{describe_new_stage(recipe)}"
        )


def _find_manifest(recipe: Recipe, step: int) -> tuple[Path, Manifest] | None:
    """Return the directory and the manifest of the first cluster that has this step on this machine."""
    for cluster in recipe.fleet().names:
        directory = recipe.run_directory / cluster
        if step in saved_steps(directory):
            path = checkpoint_path(directory, step)
            return directory, Manifest.from_json(read_manifest(path)[0], str(path / MANIFEST))
    return None
