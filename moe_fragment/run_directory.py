"""The files in a cluster's run directory: the writer's lock, checkpoint paths and manifests, and launcher state.

A checkpoint is complete when its directory has a manifest. When a checkpoint of the same step is rewritten, the old one
is renamed to `.replaced` and stays valid until the new one is complete. The manifest holds a hash of itself and of
every other file, so corruption and edits are detected. `checkpoint/format.py` reads and writes the contents.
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

LAUNCHED_CONFIG = ".launched.yaml"
"""The file beside the clusters' directories that holds the config of the latest launch."""
MANIFEST = "manifest.json"
VERSION = 1
"""Version of the checkpoint format."""
DOWNLOADS = ".downloads"
"""The folder that holds what a start has downloaded and not yet accepted."""
UPLOADED_MANIFEST = f"{DOWNLOADS}/latest"
_CHECKSUM = "blake2b"
"""The manifest field that holds the hash of all other fields. Manifests of early releases lack it."""
_LOCK = ".lock"
_ADOPTED = "adopted.json"
_RESTART_REQUEST = "again"
_CHANGE_STOP = "handed_over.json"
_PROFILE = "profile.json"
_TOTAL_STEPS = "total_steps"
_SCRIPT_FINISHED = "script_finished"
_FINISHED_ELSEWHERE = "finished_elsewhere"
_NAME = re.compile(r"step-(\d{8,})(\.partial|\.replaced)?")


class CheckpointError(ConfigError):
    """A checkpoint that cannot be used; the message names the file."""


class DamagedError(CheckpointError):
    """A checkpoint is corrupt. `damage` names the file and what is wrong with it."""

    def __init__(self, damage: str) -> None:
        super().__init__(f"{damage}; use an earlier checkpoint")
        self.damage = damage


def checkpoint_path(run: Path, step: int) -> Path:
    """Return the directory from which to read the checkpoint of `step` in a cluster's run directory."""
    final, replaced = final_path(run, step), replaced_path(run, step)
    return replaced if _is_complete(replaced) and not _is_complete(final) else final


def final_path(run: Path, step: int) -> Path:
    """Return the directory that a checkpoint is moved to once it is complete."""
    return run / "checkpoints" / f"step-{step:08d}"


def partial_path(run: Path, step: int) -> Path:
    """Return the directory that holds a checkpoint while it is being written."""
    return final_path(run, step).with_suffix(".partial")


def replaced_path(run: Path, step: int) -> Path:
    """Return the directory that holds an old checkpoint while a new one of the same step replaces it."""
    return final_path(run, step).with_suffix(".replaced")


def saved_steps(run: Path) -> list[int]:
    """Return the steps of the complete checkpoints in a cluster's run directory, oldest first."""
    steps = {step_of(path) for path in (run / "checkpoints").glob("step-*") if path.suffix != ".partial"}
    return sorted(step for step in steps if step is not None and _is_complete(checkpoint_path(run, step)))


def step_of(path: Path) -> int | None:
    """Parse the step from the name of a complete or partial checkpoint directory; return None for other names."""
    match = _NAME.fullmatch(path.name)
    return int(match[1]) if match else None


def _is_complete(path: Path) -> bool:
    return (path / MANIFEST).is_file()


def write_manifest(checkpoint: Path, fields: dict[str, Any]) -> Path:
    """Write a checkpoint's manifest with a version and checksum, and return its path."""
    path = checkpoint / MANIFEST
    fields = {"version": VERSION, **fields}
    path.write_text(json.dumps({**fields, _CHECKSUM: _hash(fields)}, indent=1), encoding="utf-8")
    return path


def read_manifest(checkpoint: Path) -> tuple[dict[str, Any], str]:
    """Return the fields of a checkpoint's manifest and a digest of the file.

    Raises:
        CheckpointError: the manifest is missing, corrupt or of another version.
    """
    path = checkpoint / MANIFEST
    try:
        text = path.read_bytes()
        fields = json.loads(text.decode("utf-8"))
    except FileNotFoundError:
        raise CheckpointError(f"{checkpoint}: no checkpoint there ({MANIFEST} is missing)") from None
    except OSError as error:
        raise DamagedError(f"{path}: cannot be read ({error.strerror})") from None
    except ValueError, RecursionError:
        raise DamagedError(f"{path}: damaged") from None
    if not isinstance(fields, dict) or "version" not in fields:
        raise DamagedError(f"{path}: damaged")
    if fields["version"] != VERSION:
        raise CheckpointError(
            f"{path}: checkpoint format version {fields['version']}, but this package reads version {VERSION}; "
            "use the moe_fragment release that wrote the checkpoint"
        )
    if _CHECKSUM in fields and fields.pop(_CHECKSUM) != _hash(fields):
        raise DamagedError(f"{path}: damaged since it was written: checksum mismatch")
    return fields, hashlib.blake2b(text, digest_size=16).hexdigest()


def latest_manifest(directory: Path) -> tuple[Path, dict[str, Any]] | None:
    """Return the location and the fields of a cluster's newest readable manifest, be it on its disk or in the bucket.

    It says how to build the model and open the data. The catalog chooses the step to resume from later.
    """
    saved = [checkpoint_path(directory, step) for step in reversed(saved_steps(directory))]
    for path in (directory / UPLOADED_MANIFEST, *saved):
        with contextlib.suppress(CheckpointError):  # resuming reports damaged checkpoints
            return path, read_manifest(path)[0]
    return None


def _hash(fields: dict[str, Any]) -> str:
    """Hash manifest fields. The result depends on their order, which JSON preserves."""
    return hashlib.blake2b(json.dumps(fields).encode(), digest_size=16).hexdigest()


def is_final_checkpoint(run: Path, step: int) -> bool:
    """Return whether the checkpoint of `step` holds the final state of a finished run.

    The clusters sync once more when training ends, and the checkpoint must have been saved after that sync. Return
    False if a checkpoint file is missing or truncated.
    """
    path = checkpoint_path(run, step)
    try:
        manifest, _ = read_manifest(path)
        sizes = {file["name"]: file["bytes"] for file in manifest["files"]}
        intact = all((path / name).stat().st_size == size for name, size in sizes.items())
        return intact and bool(manifest["sync"]["ended"])
    except OSError, ValueError, KeyError, TypeError:
        return False


def stored_clusters(directory: Path) -> list[str]:
    """Return the names of all clusters in the fleet, as recorded in one cluster's `directory`.

    The names come from the run log. If the log is unreadable, they come from the newest readable checkpoint.
    """
    with contextlib.suppress(RunLogError):
        return [*Schema.read(directory).clusters]
    with contextlib.suppress(OSError):
        for step in reversed(saved_steps(directory)):
            with contextlib.suppress(CheckpointError, KeyError, TypeError):
                manifest, _ = read_manifest(checkpoint_path(directory, step))
                return [*map(str, manifest["placement"]["clusters"])]
    return []


def read_failed_over(run: Path) -> tuple[str, ...]:
    """Return the names of the failed clusters whose experts other clusters have taken over.

    The names are read from `run`, a cluster's run directory.
    """
    path = run / _ADOPTED
    try:
        names = json.loads(path.read_text(encoding="utf-8"))
        if isinstance(names, list) and all(isinstance(name, str) for name in names):
            return tuple(names)
    except FileNotFoundError, NotADirectoryError:
        return ()
    except OSError, ValueError, RecursionError:
        pass
    raise ConfigError(
        f'{path}: damaged; expected a JSON list of the clusters whose experts have failed over, such as ["oregon"]'
    )


def write_failed_over(run: Path, clusters: Sequence[str]) -> None:
    """Atomically record the lost clusters whose experts have failed over to other clusters."""
    partial = run / f"{_ADOPTED}.partial"
    partial.write_text(json.dumps([*clusters]), encoding="utf-8")
    partial.replace(run / _ADOPTED)


def request_restart(run: Path, reason: str) -> None:
    """Ask the launcher to restart the cluster as soon as it exits."""
    (run / _RESTART_REQUEST).write_text(reason, encoding="utf-8")


def is_restart_requested(run: Path) -> bool:
    """Return whether the cluster has asked its launcher for a restart."""
    return (run / _RESTART_REQUEST).exists()


def restart_request_time(run: Path) -> float | None:
    """Return when the cluster asked its launcher for a restart, as a `time.time`, or None if it has not."""
    try:
        return (run / _RESTART_REQUEST).stat().st_mtime
    except OSError:
        return None


def pop_restart_request(run: Path) -> str:
    """Remove a cluster's restart request and return its reason, or an empty string if there is none."""
    path = run / _RESTART_REQUEST
    try:
        reason = path.read_text(encoding="utf-8")
        path.unlink()
    except OSError, UnicodeError:
        return ""
    return reason


def write_change_stop(run: Path, handed_over: Sequence[str] | None) -> None:
    """Record that this cluster has stopped so that clusters can be added or removed.

    A cluster that is being removed first copies its experts to a remaining cluster. `handed_over` names the clusters
    that have done so.

    Pass None to clear the record by overwriting its file. Other hosts may hold a copy of the directory, and a deletion
    would not reach them.
    """
    if handed_over is not None or (run / _CHANGE_STOP).exists():
        (run / _CHANGE_STOP).write_text(json.dumps(handed_over), encoding="utf-8")


def read_change_stop(run: Path) -> list[str] | None:
    """Read the record that a cluster writes when it stops so that clusters can be added or removed.

    Return the names of the leaving clusters that copied their experts to a remaining cluster. Return None if the
    directory `run` records no such stop.
    """
    try:
        return [*json.loads((run / _CHANGE_STOP).read_text(encoding="utf-8"))]
    except OSError, ValueError, TypeError, RecursionError:
        return None


def write_total_steps(cluster_directory: Path, steps: int) -> None:
    """Record the step at which the run ends, so that the launcher can report progress and completion."""
    _write_number(cluster_directory / _TOTAL_STEPS, steps)


def read_total_steps(cluster_directory: Path) -> int:
    """Return the step at which a script or a run by epochs ends, or 0 if the ranks have not recorded that yet."""
    return _read_number(cluster_directory / _TOTAL_STEPS)


def total_steps_written_at_ns(cluster_directory: Path) -> int:
    """Return when `write_total_steps` was last called, or 0."""
    try:
        return (cluster_directory / _TOTAL_STEPS).stat().st_mtime_ns
    except OSError:
        return 0


def mark_script_finished(cluster_directory: Path) -> None:
    """Record that the user's training script finished normally.

    A script that breaks out of its training loop early also counts as finished.
    """
    _write_number(cluster_directory / _SCRIPT_FINISHED, 1)


def is_script_finished(cluster_directory: Path) -> bool:
    """Return whether the cluster's script ran to its end, as opposed to failing or being preempted."""
    return bool(_read_number(cluster_directory / _SCRIPT_FINISHED))


def write_finished_elsewhere(cluster_directory: Path, settings: str) -> None:
    """Record the hash of the settings with which other machines have finished the run. An empty one clears it."""
    path = cluster_directory / _FINISHED_ELSEWHERE
    if settings or path.exists():
        path.write_text(settings, encoding="utf-8")


def read_finished_elsewhere(cluster_directory: Path) -> str:
    """Return what `write_finished_elsewhere` has recorded, or an empty string."""
    try:
        return (cluster_directory / _FINISHED_ELSEWHERE).read_text(encoding="utf-8")
    except OSError, UnicodeError:
        return ""


def reset_script_state(cluster_directory: Path) -> None:
    """Reset the recorded step total and finished flag before the user's training script is launched.

    Both files are overwritten with 0 rather than deleted. Other hosts may hold a copy of the directory, and a deletion
    would not reach them.
    """
    for name in (_TOTAL_STEPS, _SCRIPT_FINISHED):
        _write_number(cluster_directory / name, 0)
    write_finished_elsewhere(cluster_directory, "")


def _write_number(path: Path, number: int) -> None:
    partial = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        partial.write_text(str(number), encoding="utf-8")
        partial.replace(path)
    except OSError as error:
        raise _unusable(path.parent, error) from None


def _read_number(path: Path) -> int:
    try:
        return int(path.read_bytes())
    except OSError, ValueError:
        return 0


def write_profile(run: Path, profile: dict[str, Any]) -> None:
    """Save a cluster's compute and network measurements in its run directory."""
    (run / _PROFILE).write_text(json.dumps(profile, indent=1), encoding="utf-8")


def read_profile(run: Path) -> dict[str, Any]:
    """Load a cluster's compute and network measurements. Raise `ConfigError` if they are missing or corrupt."""
    try:
        profile: dict[str, Any] = json.loads((run / _PROFILE).read_text(encoding="utf-8"))
    except (OSError, ValueError) as error:
        raise ConfigError(f"{run / _PROFILE}: cannot be read ({error})") from None
    return profile


class LockHeldError(ConfigError):
    """Another process holds a run directory's lock. `process` is its PID, and `status` the status that it last set."""

    def __init__(self, directory: Path, contents: str) -> None:
        process, _, self.status = contents.partition(" ")
        self.process = int(process) if process.isdecimal() else None
        super().__init__(
            f"{directory}: another run is writing here (process {process or 'unknown'}); wait for it, or choose "
            f"another name"
        )


class RunLock:
    """An exclusive lock on a run directory, held by a launcher or by a cluster's rank 0.

    The operating system releases the lock when the process exits or is killed.

    Raises:
        LockHeldError: another process holds the lock.
        ConfigError: the directory is not writable.
    """

    def __init__(self, directory: Path) -> None:
        make_directory(directory)
        try:
            self._file = os.open(directory / _LOCK, os.O_RDWR | os.O_CREAT, 0o644)
            _lock_exclusively(self._file, directory)
        except BlockingIOError:
            holder = os.read(self._file, 32).decode(errors="replace")
            os.close(self._file)
            raise LockHeldError(directory, holder) from None
        except OSError as error:
            raise _unusable(directory, error) from None
        try:
            os.ftruncate(self._file, 0)
            os.write(self._file, str(os.getpid()).encode())
        except OSError as error:  # the disk is full
            os.close(self._file)
            raise _unusable(directory, error) from None

    def set_status(self, status: str) -> None:
        """Write a status to the lock file, where it remains after release. Safe to call from a signal handler."""
        with contextlib.suppress(OSError):  # the disk is full
            os.ftruncate(self._file, 0)
            os.pwrite(self._file, f"{os.getpid()} {status}".encode(), 0)

    def release(self) -> None:
        """Release the lock so that another process can write to the directory."""
        os.close(self._file)


def has_lock_file(directory: Path) -> bool:
    """Return whether `directory` was ever locked. Launchers do not copy the lock file to other hosts."""
    return (directory / _LOCK).exists()


def lock_holder(run: Path) -> LockHeldError | None:
    """Return the process that holds a directory's lock, or None if it is free. The lock file is not changed."""
    with contextlib.suppress(OSError), (run / _LOCK).open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return LockHeldError(run, file.read(32).decode(errors="replace"))
    return None


def _lock_exclusively(file: int, directory: Path) -> None:
    """Take an exclusive lock on `file`, the lock file of `directory`.

    Raise `BlockingIOError` at once if another run holds the lock. A process that only checks whether the directory is
    in use also takes the lock briefly. In that case, retry for up to 5 seconds.
    """
    deadline_s = time.monotonic() + 5.0
    while True:
        try:
            return fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if lock_holder(directory) is not None or time.monotonic() > deadline_s:
                raise
        time.sleep(0.01)


def lock_status(directory: Path) -> str:
    """Return the status that the current or most recent lock holder set, or an empty string."""
    try:
        return (directory / _LOCK).read_text(encoding="utf-8").partition(" ")[2]
    except OSError, UnicodeError:
        return ""


def make_directory(directory: Path) -> None:
    """Create a run directory and its parents if needed. Raise `ConfigError` on failure."""
    try:
        directory.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise _unusable(directory, error) from None


def _unusable(directory: Path, error: OSError) -> ConfigError:
    return ConfigError(
        f"{directory}: cannot be a run directory ({error.strerror}); set `out` to a directory that can be written"
    )
