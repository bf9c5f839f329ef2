"""Checkpoints: each cluster writes its own, in its own run directory, and all or nothing of it.

A checkpoint is a directory `step-00000120` with one safetensors file per rank and a manifest. Files are written to a
temporary directory, synced, and renamed into place by the first rank after every rank is done. Whenever a process dies,
the checkpoints from before are there until the new one is (see `directory.py`). The manifest carries each file's size
and hash: a truncated or altered file is refused by name.

A tensor `weight|model.norm.weight|0` holds the canonical parameter `model.norm.weight` from element 0 on. Ranks own
disjoint ranges, so any layout can be put together from them; see `state.py`.
"""

from __future__ import annotations

import hashlib
import logging
import math
import shutil
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import torch
from pydantic import TypeAdapter, ValidationError
from safetensors import SafetensorError, safe_open

from moe_fragment.checkpoint.retention import keep_only, sync_path, take_place
from moe_fragment.checkpoint.safetensors_writer import TensorFile
from moe_fragment.placement import Placement, PlacementError
from moe_fragment.run_directory import (
    MANIFEST,
    CheckpointError,
    DamagedError,
    checkpoint_path,
    final_path,
    partial_path,
    read_manifest,
    saved_steps,
    step_of,
    write_manifest,
)
from moe_fragment.schema import explain

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class BaseRecord:
    """The pretrained model that a run started from, and which parts of it are trained."""

    name: str
    """Hub name or absolute path."""
    revision: str | None
    """Commit hash on the hub; None for a directory."""
    fingerprint: str
    """Identifies the weights."""
    dtype: str
    """Name of the weights' torch dtype, such as `bfloat16`."""
    overrides: dict[str, Any]
    """The recipe's `model.config`."""
    lora: dict[str, Any] | None
    """The recipe's `model.lora`."""
    freeze: list[str]
    """The recipe's `model.freeze`."""
    legacy_layout: bool = False
    """Whether release 0.1 started the run; see `Pretrained`."""

    @property
    def is_required(self) -> bool:
        """Whether some weights are only in the base model."""
        return self.lora is not None or bool(self.freeze)


@dataclass(frozen=True)
class Manifest:
    """What a checkpoint says about itself."""

    step: int
    cluster: str
    consumed: int
    """Sequences this cluster had taken from its data."""
    data: str
    """Fingerprint of that data."""
    placement: Placement
    model: dict[str, Any]
    """The model's transformers configuration."""
    sizes: dict[str, int]
    """Elements of every canonical parameter this cluster holds."""
    steps: dict[str, float]
    """The optimizer's step counts by canonical parameter."""
    shapes: dict[str, list[int]]
    """Shape of each canonical parameter."""
    sync: dict[str, Any]
    """What the sync strategy has to remember besides tensors."""
    consumed_by: dict[str, int] = field(default_factory=dict)
    """Sequences that every cluster had taken from its data, by name, as far as this one knows."""
    merged_by: dict[str, int] | None = None
    """The same as of the last merge before; None if nobody has written it down."""
    paces: dict[str, float] = field(default_factory=dict)
    """See `Position.paces`."""
    prices: dict[str, float] = field(default_factory=dict)
    """See `Position.prices`."""
    debts: dict[str, float] = field(default_factory=dict)
    """See `Position.debts`."""
    optimizer: str = "adamw"
    """Whose moments are in it."""
    absent: list[str] = field(default_factory=list)
    """Clusters that took no part in the step; the others have gone on without them."""
    chain: dict[str, int] = field(default_factory=dict)
    """Decoder layers of each cluster that holds any, in order; empty where all have all."""
    base: BaseRecord | None = None
    """None for a model trained from scratch, and in checkpoints of release 0.1."""
    peft: dict[str, Any] = field(default_factory=dict)
    """Configuration of each peft adapter that a user's script added, by adapter name. Export needs it."""

    @property
    def has_legacy_layout(self) -> bool:
        """See `BaseRecord.legacy_layout`."""
        return self.base is None or self.base.legacy_layout

    def to_json(self) -> dict[str, Any]:
        """What the manifest file holds."""
        base = None if self.base is None else asdict(self.base)
        return {**self.__dict__, "placement": self.placement.to_dict(), "base": base}

    @staticmethod
    def from_json(data: dict[str, Any], where: str) -> Manifest:
        """Inverse of `to_json`."""
        try:
            placement = Placement.from_dict(data["placement"])
            fields = {name: data[name] for name in Manifest.__dataclass_fields__ if name in data}
            return _FIELDS.validate_python({**fields, "placement": placement})
        except ValidationError as error:
            why = explain(error, "")
        except (KeyError, TypeError, PlacementError) as error:
            why = str(error)
        raise CheckpointError(f"{where}: not a manifest of this version: {why}")


_FIELDS = TypeAdapter(Manifest)


def save(
    run: Path,
    manifest: Manifest,
    tensors: dict[str, torch.Tensor],
    *,
    rank: int,
    gather: Callable[[Any], list[Any]],
    keep: int | None,
    protect: Collection[int] = (),
    beside: Callable[[], None] | None = None,
) -> Path:
    """Write this rank's part; collective in the cluster, whose ranks share the file system of `run`.

    Checkpoints of later steps belong to a life that the run has left behind (another cluster did not have them); they
    go, so that they never count among those to keep.

    Args:
        run: the cluster's run directory.
        manifest: the same on all ranks.
        tensors: this rank's, by key.
        rank: local rank.
        gather: collects one JSON-able object per rank of the cluster.
        keep: how many checkpoints stay; None removes none.
        protect: steps whose checkpoints stay in any case, because they may be the newest that all clusters have.
        beside: writes what else there is to this rank's part.

    Returns:
        the finished checkpoint.

    Raises:
        CheckpointError: the disk is full or not writable for any rank (all raise); earlier ones are untouched.
    """
    final = final_path(run, manifest.step)
    partial = partial_path(run, manifest.step)
    if rank == 0:
        keep_only(run, saved_steps(run))
    gather(None)
    files = gather(_attempt(_write_part, partial, f"rank-{rank:05d}.safetensors", tensors, beside))
    failed = next((file["error"] for file in files if "error" in file), None)
    if rank == 0:
        outcome = (
            {"error": failed} if failed else _attempt(_finish, run, partial, manifest, files, keep, protect)
        )
        if "error" in outcome:
            shutil.rmtree(partial, ignore_errors=True)
    else:
        outcome = {}
    failed = gather(outcome)[0].get("error")
    if failed:
        raise CheckpointError(f"{final}: cannot be written ({failed}); earlier checkpoints are untouched")
    return final


def seal(run: Path, manifest: Manifest, parts: Sequence[Path]) -> None:
    """Make a checkpoint of tensor files that somebody else has written into its `partial_path`.

    It does not count before `take_place`.

    Raises:
        CheckpointError: a file cannot be read, or the disk is full.
    """
    files = []
    for path in parts:
        try:
            with safe_open(path, framework="pt") as opened:
                files.append({"name": path.name, **_seal(path), "tensors": sorted(opened.keys())})
        except (OSError, SafetensorError) as error:
            raise CheckpointError(f"{path}: {error}") from None
    try:
        _write_manifest(partial_path(run, manifest.step), manifest, files)
    except OSError as error:
        raise CheckpointError(f"{final_path(run, manifest.step)}: cannot be written ({error})") from None


def _attempt(act: Callable[..., dict[str, Any]], *arguments: Any) -> dict[str, Any]:
    """What `act` returns, or what went wrong: a rank that raised would leave the others waiting for it."""
    try:
        return act(*arguments)
    except (OSError, SafetensorError) as error:
        return {"error": str(error)}


def _write_part(
    partial: Path, name: str, tensors: dict[str, torch.Tensor], beside: Callable[[], None] | None
) -> dict[str, Any]:
    partial.mkdir(parents=True, exist_ok=True)
    if beside is not None:
        beside()
    with TensorFile(partial / name, tensors) as file:
        for key, tensor in tensors.items():
            file.write(key, tensor)
    return {"name": name, **_seal(partial / name), "tensors": sorted(tensors)}


def _finish(
    run: Path,
    partial: Path,
    manifest: Manifest,
    files: list[dict[str, Any]],
    keep: int | None,
    protect: Collection[int],
) -> dict[str, Any]:
    _write_manifest(partial, manifest, files)
    take_place(run, manifest.step)
    steps = saved_steps(run)
    if keep is not None:
        kept = [step for step in steps if step <= manifest.step][-keep:]
        steps = [step for step in steps if step in kept or step in protect]
    keep_only(run, steps)
    return {}


def _write_manifest(partial: Path, manifest: Manifest, files: list[dict[str, Any]]) -> None:
    sync_path(write_manifest(partial, {"files": files, **manifest.to_json()}))
    sync_path(partial)


def absent_at(run: Path, step: int) -> list[str]:
    """Names of the clusters that took no part in a step that was saved; empty if its manifest does not say."""
    try:
        absent = read_manifest(checkpoint_path(run, step))[0].get("absent", [])
    except CheckpointError:
        return []
    return [name for name in absent if isinstance(name, str)] if isinstance(absent, list) else []


class Checkpoint:
    """An open checkpoint of one cluster.

    All files are checked for their size when it is opened, and for their hash when they are first read.

    Args:
        path: its directory.

    Raises:
        CheckpointError: not there, of another version, truncated or altered.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        fields, digest = read_manifest(path)
        self.digest = digest
        """Of the manifest, which has those of all files."""
        self._pieces: dict[tuple[str, str], list[tuple[int, str, str]]] = {}
        self._files: dict[str, Any] = {}
        self._hashes: dict[str, str] = {}
        try:
            self.manifest = Manifest.from_json(fields, str(path / MANIFEST))
        except CheckpointError as error:
            raise DamagedError(str(error)) from None
        if step_of(path) not in (None, self.manifest.step):
            raise DamagedError(f"{path / MANIFEST}: is of step {self.manifest.step}")
        try:
            for file in fields["files"]:
                self._check_size(path / file["name"], file["bytes"])
                self._hashes[file["name"]] = file["blake2b"]
                for key in file["tensors"]:
                    kind, name, offset = key.split("|")
                    self._pieces.setdefault((kind, name), []).append((int(offset), file["name"], key))
        except CheckpointError:
            raise
        except (KeyError, TypeError, ValueError, AttributeError):
            raise DamagedError(f"{path / MANIFEST}: its list of files is damaged") from None

    @staticmethod
    def _check_size(path: Path, expected: int) -> None:
        if not path.is_file():
            raise DamagedError(f"{path}: missing")
        size = path.stat().st_size
        if size != expected:
            raise DamagedError(f"{path}: {size} bytes, expected {expected}")

    def verify(self, rank: int = 0, ranks: int = 1) -> None:
        """Check the hash of every file now, or this rank's part of them.

        Raises:
            DamagedError: one is not as it was written.
        """
        for file in list(self._hashes)[rank::ranks]:
            self._opened(file)

    def _opened(self, file: str) -> Any:
        if file not in self._files:
            path = self.path / file
            try:
                if _hash(path) != self._hashes[file]:
                    raise DamagedError(f"{path}: damaged since it was written")
                # Pages of a mapped file would count as memory of this process for as long as the file is open.
                self._files[file] = safe_open(path, framework="pt", backend="pread")
            except (OSError, SafetensorError) as error:
                raise DamagedError(f"{path}: cannot be read ({error})") from None
        return self._files[file]

    def _tensor(self, file: str, key: str) -> torch.Tensor:
        tensor: torch.Tensor = self._opened(file).get_tensor(key)
        return tensor

    def read(self, kind: str, name: str, offset: int, size: int) -> torch.Tensor:
        """Elements [offset, offset + size) of a canonical parameter's weight or moment.

        Raises:
            CheckpointError: the checkpoint does not hold them all.
        """
        result = torch.empty(size)
        filled = 0
        for start, file, key in self._pieces.get((kind, name), []):
            piece = self._opened(file).get_slice(key)
            low, high = max(start, offset), min(start + math.prod(piece.get_shape()), offset + size)
            if low < high:
                result[low - offset : high - offset] = piece[low - start : high - start]
                filled += high - low
        if filled != size:
            raise CheckpointError(f"{self.path}: holds {filled} of {size} elements of {kind} of {name}")
        return result

    def extra(self, key: str) -> torch.Tensor | None:
        """A tensor stored under a key of its own, such as a rank's random state; None if it is not there."""
        kind, name, _ = key.split("|")
        for _, file, stored in self._pieces.get((kind, name), []):
            if stored == key:
                return self._tensor(file, stored)
        return None

    @property
    def kinds(self) -> set[str]:
        """Kinds of everything that is stored."""
        return {kind for kind, _ in self._pieces}

    def holds(self, kind: str, name: str) -> bool:
        """Whether there is anything of this kind of a parameter."""
        return (kind, name) in self._pieces

    def names(self, kind: str) -> list[str]:
        """Names stored under `kind`."""
        return sorted(name for stored, name in self._pieces if stored == kind)


def first_whole(paths: Iterable[Path]) -> Checkpoint | None:
    """The first of these checkpoints that can be used; the log says what is wrong with those before it."""
    for path in paths:
        try:
            checkpoint = Checkpoint(path)
            checkpoint.verify()
        except CheckpointError as error:
            log.warning("%s", error)
        else:
            return checkpoint
    return None


def _seal(path: Path) -> dict[str, Any]:
    sync_path(path)
    return {"bytes": path.stat().st_size, "blake2b": _hash(path)}


def _hash(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, lambda: hashlib.blake2b(digest_size=16)).hexdigest()
