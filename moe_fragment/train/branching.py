"""Starts a run from the full state of another one, for `train.branch` and `train.replay`.

Each cluster hard-links its own checkpoints, so this takes no time or space, and the other run may go on. A cluster
whose disk lacks the step of a branch downloads it from the other run's folder in `train.remote_storage`.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import torch.distributed as dist

from moe_fragment import Callback, ConfigError, FleetError, Recipe, World
from moe_fragment.catalog.disk import BACKUPS
from moe_fragment.remote_storage.branch_download import BranchDownload
from moe_fragment.remote_storage.bucket import OutageError, RemoteStorageError
from moe_fragment.run_directory import (
    checkpoint_path,
    final_path,
    partial_path,
    read_failed_over,
    saved_steps,
    write_failed_over,
)


class BranchCheck(Callback):
    """Refuses to train a branch from any earlier step than the one that it names."""

    def __init__(self, recipe: Recipe) -> None:
        self._branch = recipe.train.branch

    def check_start(self, resumed_step: int | None) -> None:
        branch = self._branch
        if branch is not None and (resumed_step or 0) < branch.step:
            raise ConfigError(
                f"train.branch: step {branch.step} of run {branch.run} is not on the clusters' disks or in their "
                "bucket; choose one that `moe-fragment status` lists, and raise train.keep_milestones to keep more"
            )


def link_checkpoints(recipe: Recipe, world: World) -> None:
    """Give a branch or a replay the checkpoints that it needs to start, unless it has some of its own."""
    train = recipe.train
    if (origin := train.replay or train.branch) is None:
        return
    source = recipe.run_directory.with_name(origin.run) / world.cluster
    target = recipe.run_directory / world.cluster
    try:
        if world.local_rank == 0 and not saved_steps(target):
            if train.replay is not None:
                links = [(Path(), step) for step in saved_steps(source) if step < origin.step]
            else:
                links = [*_newest_up_to(source, origin.step)]
            if links and (failed_over := read_failed_over(source)):
                target.mkdir(parents=True, exist_ok=True)
                write_failed_over(target, failed_over)
            for folder, step in links:
                _link_checkpoint(source / folder, target / folder, step)
    except OSError as error:
        field = "train.replay.run" if train.replay else "train.branch.run"
        raise ConfigError(f"{field}: cannot link or copy the checkpoints of {source} ({error})") from None
    dist.barrier()


def download_settings(recipe: Recipe, world: World) -> None:
    """Get what says how to build a branch's model, if its step must be downloaded. Collective over the cluster."""
    _download(recipe, world, BranchDownload.fetch_settings)


def download_checkpoint(recipe: Recipe, world: World) -> None:
    """Download the step of a branch if this cluster's disk lacks it. Collective over the cluster."""
    _download(recipe, world, BranchDownload.fetch_checkpoint)


def _download(recipe: Recipe, world: World, fetch: Callable[[BranchDownload], None]) -> None:
    branch = recipe.train.branch
    address = recipe.remote_storage_path
    if branch is None or address is None:
        return
    errors: list[Exception | None] = [None]
    if world.local_rank == 0:
        origin = f"{address.rpartition('/')[0]}/{branch.run}"
        directory = recipe.run_directory / world.cluster
        problem = f"train.branch: step {branch.step} cannot be downloaded from {origin}"
        try:
            if download := BranchDownload.find(origin, branch.step, directory, recipe.fabric.join_timeout_s):
                fetch(download)
        except OutageError as error:
            errors = [FleetError(f"{problem}: {error}")]
        except (RemoteStorageError, OSError) as error:
            errors = [ConfigError(f"{problem}: {error}")]
    dist.broadcast_object_list(errors, src=0)
    if errors[0] is not None:
        raise errors[0]


def _newest_up_to(directory: Path, last_step: int) -> Iterator[tuple[Path, int]]:
    """Yield the relative folder and the step of each backup, and then of the cluster's own checkpoint."""
    for folder in (*(directory / BACKUPS).glob("*/"), directory):
        if steps := [step for step in saved_steps(folder) if step <= last_step]:
            yield folder.relative_to(directory), max(steps)


def _link_checkpoint(source: Path, target: Path, step: int) -> None:
    """An interruption leaves no checkpoint, so that the next start links it again."""
    if step in saved_steps(target):
        return
    partial = partial_path(target, step)
    with contextlib.suppress(FileNotFoundError):
        shutil.rmtree(partial)
    shutil.copytree(checkpoint_path(source, step), partial, copy_function=_link)
    partial.rename(final_path(target, step))


def _link(source: str, target: str) -> None:
    """Hard-link a checkpoint file, or copy it across file systems. Checkpoint files are never modified."""
    try:
        os.link(source, target)
    except OSError:
        shutil.copy2(source, target)
