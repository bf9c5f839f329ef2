"""Whether this host can read what the recipe reads, and write what it writes."""

from __future__ import annotations

import errno
import fcntl
import glob
import os
import shutil
import tempfile
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

from moe_fragment.doctor.context import Subject
from moe_fragment.doctor.finding import Finding, error, unknown, warning
from moe_fragment.doctor.registry import check
from moe_fragment.run_directory import saved_steps
from moe_fragment.units import format_size

_LOOKED_AT, _HURRIED = 1000, 50
"""Files of a domain that are opened, and before a launch: more would take too long on a network drive."""
_LEAST_FREE_BYTES = 64 * 2**20
"""Of a disk that logs are written to."""


@check(quick=True)
def run_directory(subject: Subject) -> Iterator[Finding]:
    """Whether it can be written; nothing is left there."""
    if subject.recipe is None:
        return
    directory = subject.recipe.run_directory
    place = _existing(directory)
    try:
        if not place.is_dir():
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR))
        with tempfile.NamedTemporaryFile(dir=place) as file:
            file.write(b"\0" * 4096)
            file.flush()
    except OSError as failed:
        why = "its disk is full" if failed.errno == errno.ENOSPC else failed.strerror
        yield error(
            f"{directory} cannot be a run directory: {place} cannot be written ({why})",
            "make room there"
            if failed.errno == errno.ENOSPC
            else "set `out` to a directory that can be written",
        )


@check()
def running_already(subject: Subject) -> Iterator[Finding]:
    """Whether somebody else trains in it."""
    for cluster in subject.clusters:
        assert subject.recipe is not None
        path = subject.recipe.run_directory / cluster.name / ".lock"
        try:
            with path.open("rb") as file:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            yield error(
                f"{path.parent}: another run is writing there (process {path.read_text()})",
                "wait for it, or choose another `name`",
            )
        except OSError:
            continue  # nobody ever has


@check()
def disk(subject: Subject) -> Iterator[Finding]:
    """Whether there is room for the checkpoints that are kept."""
    if subject.recipe is None:
        return
    place = _existing(subject.recipe.run_directory)
    (size, _, free), needed = shutil.disk_usage(place), 0.0
    if not size:
        return  # no disk, as `run_directory` says
    train = subject.recipe.train
    for cluster in subject.clusters:
        if subject.host_index(cluster):
            continue  # hosts of a cluster share the file system
        needs = (subject.told("model") or {}).get("needs", {}).get(cluster.name)
        if needs is None:
            continue
        saves = train.steps // train.checkpoint_every if train.checkpoint_every else 1
        if train.checkpoints_by_time:
            saves = train.steps
        # A new one is complete before an old one goes.
        kept = min(saves, train.keep_checkpoints + 1) if train.steps else train.keep_checkpoints + 1
        held = len(saved_steps(subject.recipe.run_directory / cluster.name))
        needed += needs["checkpoint"] * max(0, kept - held)
    if needed > free:
        yield error(
            f"the disk of {place} has {format_size(free)} free, and the checkpoints that are kept take "
            f"{format_size(needed)} more",
            "make room, set `out` to a larger disk, or lower train.keep_checkpoints",
        )
    elif free < _LEAST_FREE_BYTES:
        yield warning(f"the disk of {place} has only {format_size(free)} free", "make room, or set `out`")


@check(quick=True)
def data(subject: Subject) -> Iterator[Finding]:
    """Whether there is text in the files of every domain that a cluster of this host reads."""
    if subject.recipe is None or not subject.clusters:
        return
    paths = {
        (f"data.domains.{name}.{field}", path)
        for name, readers in subject.recipe.data_readers().items()
        for cluster in subject.clusters
        if cluster.name in readers
        for field, path in subject.recipe.data.paths(name, cluster.name).items()
    }
    for field, path in sorted(paths):
        if not field.endswith(".path"):
            try:
                yield from _files(field, path, _HURRIED if subject.is_hurried else _LOOKED_AT)
            except OSError as failed:
                yield _unreadable(field, str(failed.filename), failed)
        elif path.startswith(("/", ".", "~")) and not Path(path).expanduser().exists():
            yield error(f"{field}: there is no {path} on this host", "copy it here")


def _files(field: str, pattern: str, most: int) -> Iterator[Finding]:
    path = Path(pattern).expanduser()
    found = [path] if path.exists() else [Path(match) for match in glob.iglob(str(path), recursive=True)]
    files = (file for match in found for file in (match.rglob("*") if match.is_dir() else [match]))
    looked_at = has_text = 0
    for file in islice((file for file in files if not file.is_dir()), most):
        looked_at += 1
        try:
            with file.open("rb") as opened:
                has_text += bool(opened.read(1))
        except OSError as failed:
            yield _unreadable(field, str(file), failed)
            return
    if not looked_at:
        yield error(
            f"{field}: there is no file {pattern} on this host (relative paths start from {Path.cwd()})",
            "copy the text here, or leave the domain out of this cluster's data.mixture",
        )
    elif not has_text:
        yield (error if looked_at < most else unknown)(
            f"{field}: {pattern} is empty", "copy the text anew; perhaps a copy broke off"
        )


def _unreadable(field: str, file: str, failed: OSError) -> Finding:
    return error(
        f"{field}: {file} cannot be read ({failed.strerror})",
        "let the user who trains read it, or copy it anew",
    )


def _existing(path: Path) -> Path:
    """The path, or the nearest directory above it that is there."""
    path = path.absolute()
    while not path.exists() and path != path.parent:
        path = path.parent
    return path
