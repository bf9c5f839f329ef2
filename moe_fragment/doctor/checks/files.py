"""Check that this host can read the training data and write the run directory."""

from __future__ import annotations

import errno
import glob
import os
import shutil
import tempfile
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

from moe_fragment.doctor.context import CheckContext
from moe_fragment.doctor.finding import Finding, error, unknown, warning
from moe_fragment.doctor.registry import check
from moe_fragment.run_directory import lock_holder, saved_steps
from moe_fragment.units import format_size

_MAX_FILES, _MAX_FILES_QUICK = 1000, 50
"""Maximum number of files checked per data domain: `_MAX_FILES` by `doctor`, `_MAX_FILES_QUICK` before a launch.
Opening more would be too slow on a network drive."""
_MIN_FREE_BYTES = 64 * 2**20
"""Warn if the disk of the run directory has less free space than this."""


@check(quick=True)
def run_directory(context: CheckContext) -> Iterator[Finding]:
    """Check that the run directory is writable, leaving no file behind."""
    if context.config is None:
        return
    directory = context.config.run_directory
    existing = _existing(directory)
    try:
        _write_temporary_file(existing)
    except OSError as failure:
        reason = "its disk is full" if failure.errno == errno.ENOSPC else failure.strerror
        yield error(
            f"{directory} cannot be a run directory: {existing} cannot be written ({reason})",
            "make room there"
            if failure.errno == errno.ENOSPC
            else "set `out` to a directory that can be written",
        )


@check(quick=True)
def compiler_cache(context: CheckContext) -> Iterator[Finding]:
    """Check that torch can create its compiler's cache, which it does on import even if nothing is compiled."""
    directory = os.environ.get("TORCHINDUCTOR_CACHE_DIR")
    if not directory or os.path.isdir(directory):
        return
    existing = _existing(Path(directory))
    try:
        _write_temporary_file(existing)
    except OSError as failure:
        yield error(
            f"TORCHINDUCTOR_CACHE_DIR={directory} cannot be created: {existing} cannot be written ({failure.strerror})",
            "unset the variable, or set it to a directory that can be written",
        )


def _write_temporary_file(directory: Path) -> None:
    if not directory.is_dir():
        raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR))
    with tempfile.NamedTemporaryFile(dir=directory) as file:
        file.write(b"\0" * 4096)
        file.flush()


@check()
def running_already(context: CheckContext) -> Iterator[Finding]:
    """Check that no other process is training in the run directory."""
    for cluster in context.clusters:
        assert context.config is not None
        path = context.config.run_directory / cluster.name
        if holder := lock_holder(path):
            yield error(
                f"{path}: another run is writing there (process {holder.process})",
                "wait for that run to finish, or choose another `name`",
            )


@check()
def disk(context: CheckContext) -> Iterator[Finding]:
    """Check that the disk has space for the retained checkpoints."""
    if context.config is None:
        return
    existing = _existing(context.config.run_directory)
    (size, _, free), needed = shutil.disk_usage(existing), 0.0
    if not size:
        return  # not a real disk, which the `run_directory` check reports
    train = context.config.train
    for cluster in context.clusters:
        if context.host_index(cluster):
            continue  # hosts of a cluster share the file system
        needs = (context.probe("model") or {}).get("needs", {}).get(cluster.name)
        if needs is None:
            continue
        saves = train.steps // train.checkpoint_every if train.checkpoint_every else 1
        if train.checkpoints_by_time:
            saves = train.steps
        # An old checkpoint is deleted only after the new one is complete.
        most = train.keep_checkpoints + 1
        if context.config.script or context.config.sync.traits.has_local_steps:
            most = max(most, 4)  # older ones stay until the other clusters are known to have saved
        most += train.keep_milestones
        if train.best_checkpoints:
            saves += train.steps // train.eval_every
            most += train.best_checkpoints
        kept = min(saves, most) if train.steps else most
        saved = len(saved_steps(context.config.run_directory / cluster.name))
        needed += needs["checkpoint"] * max(0, kept - saved)
    if needed > free:
        yield error(
            f"the disk of {existing} has {format_size(free)} free, but the retained checkpoints need "
            f"{format_size(needed)} more",
            "make room, set `out` to a larger disk, or lower train.keep_checkpoints"
            + (" or train.keep_milestones" if train.keep_milestones else ""),
        )
    elif free < _MIN_FREE_BYTES:
        yield warning(f"the disk of {existing} has only {format_size(free)} free", "make room, or set `out`")


@check(quick=True)
def script(context: CheckContext) -> Iterator[Finding]:
    """Check that the user's training script exists on this host and is valid Python, without running it."""
    if context.config is None or not context.clusters or not (path := context.config.script):
        return
    try:
        compile(Path(path).read_bytes(), path, "exec", dont_inherit=True)
    except OSError as failure:
        yield error(
            f"script: cannot read {path} ({failure.strerror})", "correct the path, or copy it to this host"
        )
    except (SyntaxError, ValueError) as failure:
        yield error(f"script: {path} is not valid Python: {failure}", "fix the script")


@check(quick=True)
def data(context: CheckContext) -> Iterator[Finding]:
    """Check that the files of every dataset used on this host are readable and not empty."""
    if context.recipe is None or not context.clusters:
        return
    paths = {
        (f"data.domains.{name}.{field}", path)
        for name, readers in context.recipe.data_readers().items()
        for cluster in context.clusters
        if cluster.name in readers
        for field, path in context.recipe.data.paths(name, cluster.name).items()
    }
    for field, path in sorted(paths):
        if "://" in path:  # The check of the datasets reads it.
            continue
        if not field.endswith(".path"):
            try:
                yield from _files(field, path, _MAX_FILES_QUICK if context.is_quick else _MAX_FILES)
            except OSError as failure:
                yield _unreadable(field, str(failure.filename), failure)
        elif path.startswith(("/", ".", "~")) and not Path(path).expanduser().exists():
            yield error(f"{field}: there is no {path} on this host", "copy it here")


def _files(field: str, pattern: str, limit: int) -> Iterator[Finding]:
    path = Path(pattern).expanduser()
    matches = [path] if path.exists() else [Path(match) for match in glob.iglob(str(path), recursive=True)]
    files = (file for match in matches for file in (match.rglob("*") if match.is_dir() else [match]))
    checked = has_text = 0
    for file in islice((file for file in files if not file.is_dir()), limit):
        checked += 1
        try:
            with file.open("rb") as opened:
                has_text += bool(opened.read(1))
        except OSError as failure:
            yield _unreadable(field, str(file), failure)
            return
    if not checked:
        yield error(
            f"{field}: there is no file {pattern} on this host (relative paths start from {Path.cwd()})",
            "copy the text here, or leave the domain out of this cluster's data.mixture",
        )
    elif not has_text:
        yield (error if checked < limit else unknown)(
            f"{field}: {pattern} is empty", "copy the data again; a transfer may have been interrupted"
        )


def _unreadable(field: str, file: str, failure: OSError) -> Finding:
    return error(
        f"{field}: {file} cannot be read ({failure.strerror})",
        "make it readable for the training user, or copy it again",
    )


def _existing(path: Path) -> Path:
    """Return the path if it exists, and otherwise its nearest existing ancestor."""
    path = path.absolute()
    while not path.exists() and path != path.parent:
        path = path.parent
    return path
