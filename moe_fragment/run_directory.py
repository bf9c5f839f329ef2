"""A cluster's run directory: one writer, and which of its checkpoints are complete, told from files alone.

A checkpoint is complete when its directory has a manifest. Where one takes the place of another of the same step, the
old one waits aside (`.replaced`) and counts until the new one is there. The manifest has a hash of itself, and of every
other file: what a disk or a person has changed is never taken for what was written. What is in them is read and written
by `checkpoint/format.py`.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import json
import os
import re
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from moe_fragment.observe.layout import RunLogError, Schema
from moe_fragment.schema import ConfigError

MANIFEST = "manifest.json"
VERSION = 1
"""Of checkpoints."""
_SEAL = "blake2b"
"""Field of a manifest with the hash of all others; those of the first packages lack it."""
_LOCK = ".lock"
_ADOPTED = "adopted.json"
_AGAIN = "again"
_PROFILE = "profile.json"
_TOTAL_STEPS = "total_steps"
_NAME = re.compile(r"step-(\d{8,})(\.partial|\.replaced)?")


class CheckpointError(ConfigError):
    """A checkpoint that cannot be used; the message names the file."""


class DamagedError(CheckpointError):
    """A checkpoint that is not as it was written.

    Args:
        damage: which file, and what is wrong with it.
    """

    def __init__(self, damage: str) -> None:
        super().__init__(f"{damage}; use an earlier checkpoint")
        self.damage = damage


def checkpoint_path(run: Path, step: int) -> Path:
    """Directory of the checkpoint after `step` steps in a cluster's run directory."""
    final, aside = final_path(run, step), replaced_path(run, step)
    return aside if _is_complete(aside) and not _is_complete(final) else final


def final_path(run: Path, step: int) -> Path:
    """Where a new checkpoint goes."""
    return run / "checkpoints" / f"step-{step:08d}"


def partial_path(run: Path, step: int) -> Path:
    """Where the files of a checkpoint gather until it is complete."""
    return final_path(run, step).with_suffix(".partial")


def replaced_path(run: Path, step: int) -> Path:
    """Where a checkpoint waits while another takes its place."""
    return final_path(run, step).with_suffix(".replaced")


def saved_steps(run: Path) -> list[int]:
    """Steps of the complete checkpoints in a cluster's run directory, oldest first."""
    steps = {step_of(path) for path in (run / "checkpoints").glob("step-*") if path.suffix != ".partial"}
    return sorted(step for step in steps if step is not None and _is_complete(checkpoint_path(run, step)))


def step_of(path: Path) -> int | None:
    """The step of a directory that belongs to a checkpoint, complete or not; None for any other."""
    found = _NAME.fullmatch(path.name)
    return int(found[1]) if found else None


def _is_complete(path: Path) -> bool:
    return (path / MANIFEST).is_file()


def write_manifest(checkpoint: Path, fields: dict[str, Any]) -> Path:
    """Write what a checkpoint says about itself; the file."""
    path = checkpoint / MANIFEST
    fields = {"version": VERSION, **fields}
    path.write_text(json.dumps({**fields, _SEAL: _hash(fields)}, indent=1), encoding="utf-8")
    return path


def read_manifest(checkpoint: Path) -> tuple[dict[str, Any], str]:
    """What a checkpoint says about itself, and a digest of that.

    Raises:
        CheckpointError: not there, of another version, or damaged.
    """
    path = checkpoint / MANIFEST
    try:
        text = path.read_bytes()
        fields = json.loads(text.decode("utf-8"))
    except FileNotFoundError:
        raise CheckpointError(f"{checkpoint}: no checkpoint there") from None
    except OSError as error:
        raise DamagedError(f"{path}: cannot be read ({error.strerror})") from None
    except (ValueError, RecursionError):
        raise DamagedError(f"{path}: damaged") from None
    if not isinstance(fields, dict) or "version" not in fields:
        raise DamagedError(f"{path}: damaged")
    if fields["version"] != VERSION:
        raise CheckpointError(
            f"{path}: version {fields['version']}, but this package reads version {VERSION}"
        )
    if _SEAL in fields and fields.pop(_SEAL) != _hash(fields):
        raise DamagedError(f"{path}: damaged since it was written")
    return fields, hashlib.blake2b(text, digest_size=16).hexdigest()


def _hash(fields: dict[str, Any]) -> str:
    """Of fields in their order, which JSON keeps."""
    return hashlib.blake2b(json.dumps(fields).encode(), digest_size=16).hexdigest()


def is_merged(run: Path, step: int) -> bool:
    """Whether a checkpoint is that of a run's end: nothing is left to merge, and no file is missing or cut short."""
    path = checkpoint_path(run, step)
    try:
        manifest, _ = read_manifest(path)
        sizes = {file["name"]: file["bytes"] for file in manifest["files"]}
        whole = all((path / name).stat().st_size == size for name, size in sizes.items())
        return whole and bool(manifest["sync"]["ended"])
    except (OSError, ValueError, KeyError, TypeError):
        return False


def check_cluster_list(run: Path, clusters: Sequence[str]) -> None:
    """Refuse to resume a run with a different list of clusters. Writes nothing.

    Args:
        run: the directory that contains the clusters' run directories; it need not exist.
        clusters: the names in the recipe's topology, in order.

    Raises:
        ConfigError: a cluster was added, removed, renamed or moved.
    """
    for directory in sorted(run.glob("*/")):
        stored = _stored_clusters(directory)
        if directory.name not in stored or stored == [*clusters]:
            continue
        changes = [f"adds {name}" for name in clusters if name not in stored]
        changes += [f"removes {name}" for name in stored if name not in clusters]
        raise ConfigError(
            f"topology.clusters: the run in {run} has the clusters {', '.join(stored)}, but the recipe "
            f"{' and '.join(changes) or 'reorders them to ' + ', '.join(clusters)}. Restore the original list to "
            f"resume, or choose another name for a new run"
        )


def _stored_clusters(directory: Path) -> list[str]:
    """Return the cluster list in a cluster's log or, failing that, in its newest readable checkpoint."""
    with contextlib.suppress(RunLogError):
        return [*Schema.read(directory).clusters]
    with contextlib.suppress(OSError):
        for step in reversed(saved_steps(directory)):
            with contextlib.suppress(CheckpointError, KeyError, TypeError):
                manifest, _ = read_manifest(checkpoint_path(directory, step))
                return [*map(str, manifest["placement"]["clusters"])]
    return []


def adopted_by(run: Path) -> tuple[str, ...]:
    """Clusters whose experts the others have taken over, as a cluster's run directory says.

    Raises:
        ConfigError: it cannot be read.
    """
    path = run / _ADOPTED
    try:
        names = json.loads(path.read_text(encoding="utf-8"))
        if isinstance(names, list) and all(isinstance(name, str) for name in names):
            return tuple(names)
    except (FileNotFoundError, NotADirectoryError):
        return ()
    except (OSError, ValueError, RecursionError):
        pass
    raise ConfigError(
        f'{path}: damaged; it lists the clusters whose experts the others have taken over, such as ["oregon"]'
    )


def write_adopted(run: Path, clusters: Sequence[str]) -> None:
    """Have `adopted_by` give these.

    Raises:
        OSError: it cannot be written.
    """
    partial = run / f"{_ADOPTED}.partial"
    partial.write_text(json.dumps([*clusters]), encoding="utf-8")
    partial.replace(run / _ADOPTED)


def ask_again(run: Path, why: str) -> None:
    """Have whoever has started a cluster start it once more, as soon as it has ended.

    Raises:
        OSError: it cannot be written.
    """
    (run / _AGAIN).write_text(why, encoding="utf-8")


def asked_again(run: Path) -> str:
    """Why a cluster that has ended is to be started once more, empty if it is not; it is forgotten."""
    path = run / _AGAIN
    try:
        why = path.read_text(encoding="utf-8")
        path.unlink()
    except (OSError, UnicodeError):
        return ""
    return why


def write_total_steps(cluster_directory: Path, steps: int) -> None:
    """Record how many steps a script trains for, so that the launcher can report progress and completion."""
    partial = cluster_directory / f"{_TOTAL_STEPS}.partial"
    try:
        partial.write_text(str(steps), encoding="utf-8")
        partial.replace(cluster_directory / _TOTAL_STEPS)
    except OSError as error:
        raise _unusable(cluster_directory, error) from None


def write_profile(run: Path, found: dict[str, Any]) -> None:
    """Keep what a cluster has measured of itself and its links.

    Raises:
        OSError: it cannot be written.
    """
    (run / _PROFILE).write_text(json.dumps(found, indent=1), encoding="utf-8")


def read_profile(run: Path) -> dict[str, Any]:
    """What `write_profile` has kept.

    Raises:
        ConfigError: nothing, or it is damaged.
    """
    try:
        found: dict[str, Any] = json.loads((run / _PROFILE).read_text(encoding="utf-8"))
    except (OSError, ValueError) as error:
        raise ConfigError(f"{run / _PROFILE}: cannot be read ({error})") from None
    return found


class HeldError(ConfigError):
    """Another process holds a lock.

    Args:
        directory: that it is of.
        said: the process id, and what `RunLock.say` has added.
    """

    def __init__(self, directory: Path, said: str) -> None:
        process, _, self.word = said.partition(" ")
        self.process = int(process) if process.isdecimal() else None
        super().__init__(
            f"{directory}: another run is writing here (process {process or 'unknown'}); wait for it, or choose "
            f"another name"
        )


class RunLock:
    """Held by the first rank of a cluster while it writes its run directory, and by a launch; goes with the process,
    even a killed one.

    Raises:
        HeldError: another process holds it.
        ConfigError: the directory cannot be written.
    """

    def __init__(self, directory: Path) -> None:
        make_directory(directory)
        try:
            self._file = os.open(directory / _LOCK, os.O_RDWR | os.O_CREAT, 0o644)
            _lock_exclusively(self._file, directory)
        except BlockingIOError:
            holder = os.read(self._file, 32).decode(errors="replace")
            os.close(self._file)
            raise HeldError(directory, holder) from None
        except OSError as error:
            raise _unusable(directory, error) from None
        try:
            os.ftruncate(self._file, 0)
            os.write(self._file, str(os.getpid()).encode())
        except OSError as error:  # the disk is full
            os.close(self._file)
            raise _unusable(directory, error) from None

    def say(self, word: str) -> None:
        """Tell who finds it held; what was said last stays when it is released. A signal handler may."""
        with contextlib.suppress(OSError):  # the disk is full
            os.ftruncate(self._file, 0)
            os.pwrite(self._file, f"{os.getpid()} {word}".encode(), 0)

    def release(self) -> None:
        """Let another process write."""
        os.close(self._file)


def holder_of(run: Path) -> HeldError | None:
    """Return the process that holds the lock of a directory, without changing the lock file."""
    with contextlib.suppress(OSError), (run / _LOCK).open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return HeldError(run, file.read(32).decode(errors="replace"))
    return None


def _lock_exclusively(file: int, directory: Path) -> None:
    """Fail at once if a writer holds the lock, but wait briefly for the shared lock of a status check."""
    deadline_s = time.monotonic() + 5.0
    while True:
        try:
            return fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if holder_of(directory) is not None or time.monotonic() > deadline_s:
                raise
        time.sleep(0.01)


def last_word(directory: Path) -> str:
    """What was said last by whoever held the lock."""
    try:
        return (directory / _LOCK).read_text(encoding="utf-8").partition(" ")[2]
    except (OSError, UnicodeError):
        return ""


def make_directory(directory: Path) -> None:
    """Create a run directory and its parents, if they are not there.

    Raises:
        ConfigError: that is not possible.
    """
    try:
        directory.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise _unusable(directory, error) from None


def _unusable(directory: Path, error: OSError) -> ConfigError:
    return ConfigError(
        f"{directory}: cannot be a run directory ({error.strerror}); set `out` to a directory that can be written"
    )
