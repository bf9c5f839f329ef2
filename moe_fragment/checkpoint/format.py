"""The on-disk checkpoint format. Each cluster writes its checkpoints atomically to its own run directory.

A checkpoint is a directory such as `step-00000120` with one safetensors file per rank and a manifest. Ranks write and
fsync their files in a temporary directory, which rank 0 then renames. Older checkpoints are deleted only afterwards, so
a process may die at any point. The manifest records each file's size and hash to detect corruption.

Tensor keys are `kind|name|offset`: `weight|model.norm.weight|0` holds that parameter's weights from element 0 on. Ranks
write disjoint ranges, from which any other sharding can be assembled.
"""

from __future__ import annotations

import contextlib
import copy
import math
import shutil
from bisect import bisect_left
from collections.abc import Callable, Collection, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import torch
from pydantic import TypeAdapter, ValidationError

from moe_fragment.catalog.evaluation import Evaluation
from moe_fragment.catalog.identity import Identity
from moe_fragment.catalog.manifests import IDENTITY
from moe_fragment.catalog.retention import Retention
from moe_fragment.catalog.run import publish_listing
from moe_fragment.checkpoint.frozen_record import FrozenRecord
from moe_fragment.checkpoint.health import CheckpointHealth
from moe_fragment.checkpoint.progress import Progress
from moe_fragment.checkpoint.rank_file import CHUNK_BYTES, RankFile, Tensors, write_rank_file
from moe_fragment.checkpoint.retention import fsync_path, keep_only, promote_checkpoint, prune
from moe_fragment.checkpoint.vocabulary_record import VocabularyRecord
from moe_fragment.data.data_state import DataState
from moe_fragment.placement import Placement, PlacementError
from moe_fragment.run_directory import (
    MANIFEST,
    CheckpointError,
    DamagedError,
    final_path,
    partial_path,
    read_manifest,
    saved_steps,
    step_of,
    write_manifest,
)
from moe_fragment.run_directory import checkpoint_path as checkpoint_path
from moe_fragment.schema import explain
from moe_fragment.settings.model import ExpertQuantization, LoraLayout


@dataclass(frozen=True)
class AdapterRecord:
    """The peft adapter that a run started from."""

    name: str
    """The adapter's Hugging Face Hub name or absolute path."""
    revision: str | None
    """Commit hash on the hub; None for a directory."""
    fingerprint: str
    """A hash that identifies the adapter's weights and scaling."""


@dataclass(frozen=True)
class BaseRecord:
    """The pretrained model that a run started from, and which parts of it are trained."""

    name: str
    """The base model's Hugging Face Hub name or absolute path."""
    revision: str | None
    """Commit hash on the hub; None for a directory."""
    fingerprint: str
    """A hash that identifies the base model's weights."""
    dtype: str
    """Name of the weights' torch dtype, such as `bfloat16`."""
    overrides: dict[str, Any]
    """Overrides of the model's transformers configuration (`model.config`)."""
    lora: dict[str, Any] | None
    """The LoRA settings (`model.lora`), or None without LoRA."""
    freeze: list[str]
    """Patterns that select the frozen parameters (`model.freeze`)."""
    legacy_layout: bool = False
    """Whether the run was started with moe_fragment 0.1 and therefore keeps that release's parameter layout."""
    lora_layout: LoraLayout = field(default=LoraLayout(maps_expert_targets=False))
    """The default describes the runs of releases that did not record a layout."""
    expert_quantization: ExpertQuantization = "none"
    """The format of the frozen routed experts during training (`model.expert_quantization`)."""
    initial_adapter: AdapterRecord | None = None
    """The adapter that the run continues (`model.adapter`). The key is omitted if there is none."""
    earlier_stages: list[dict[str, Any]] = field(default_factory=list)
    """The `training_stages.json` of that adapter, or else of the base model. The key is omitted if there is none."""

    @property
    def is_required(self) -> bool:
        """Whether the checkpoint omits frozen weights, which must then be loaded from the base model."""
        return self.lora is not None or bool(self.freeze)

    def to_json(self) -> dict[str, Any]:
        """Return the record as a JSON-serializable dictionary."""
        optional = ("initial_adapter", "earlier_stages")
        return {key: value for key, value in asdict(self).items() if value or key not in optional}


@dataclass(frozen=True)
class Manifest:
    """A checkpoint's metadata. The field names are the keys of its JSON file."""

    step: int
    cluster: str
    consumed: int
    """This cluster's data position: the number of sequences that it had consumed."""
    data: str
    """A fingerprint of the training data, used to detect changes on resume."""
    placement: Placement
    model: dict[str, Any]
    """The model's transformers configuration."""
    sizes: dict[str, int]
    """The number of elements in each parameter that this cluster holds."""
    steps: dict[str, float]
    """The optimizer's step count for each parameter."""
    shapes: dict[str, list[int]]
    sync: dict[str, Any]
    """The JSON-serializable state of the sync strategy."""
    consumed_by: dict[str, int] = field(default_factory=dict)
    """The last known data position of every cluster, by name."""
    merged_by: dict[str, int] | None = None
    """Every cluster's data position at the last outer step; None if it was not recorded."""
    paces: dict[str, float] = field(default_factory=dict)
    """Each cluster's measured compute time per sequence in seconds, used for batch balancing."""
    prices: dict[str, float] = field(default_factory=dict)
    """Per cluster pair, the score below which token dispatches are dropped to stay within the traffic budget."""
    debts: dict[str, float] = field(default_factory=dict)
    """Accumulated traffic above the token-dispatch budget per cluster pair, in units of one step's budget."""
    optimizer: str = "adamw"
    """The name of the optimizer whose state is stored."""
    absent: list[str] = field(default_factory=list)
    """The clusters that did not take part in this step."""
    chain: dict[str, int] = field(default_factory=dict)
    """The number of decoder layers per cluster in a cross-cluster pipeline, in order; otherwise empty."""
    base: BaseRecord | None = None
    """The pretrained base model; None when training from scratch and in checkpoints of release 0.1."""
    peft: dict[str, Any] = field(default_factory=dict)
    """Configuration of each peft adapter that a user's script trains or keeps active, by name. Export needs it."""
    frozen: FrozenRecord | None = None
    """Identifies the frozen weights of a script. The key is omitted for recipes, and by releases that had no record."""
    compute_dtype: str = ""
    """The dtype to which the forward pass rounded the trained weights. The key is omitted if it is unknown."""
    user_state: dict[str, Any] = field(default_factory=dict)
    """The index of the objects saved through `Checkpointer.register`. The key is omitted if there are none."""
    data_split: dict[str, Any] = field(default_factory=dict)
    """How the data source divides its samples among the clusters. The key is omitted if that is unknown."""
    topology_changes: list[dict[str, Any]] = field(default_factory=list)
    """See `Progress.topology_changes`. The key is omitted if there are none."""
    identity: Identity | None = None
    """The run, base model and history. The key is omitted in checkpoints of releases that did not record them."""
    saved_alone: bool = False
    """Whether the other clusters were not expected to save this step. The key is omitted if False."""
    masked: bool = False
    """Whether the absent clusters' experts were masked. The key is omitted if False."""
    health: CheckpointHealth | None = None
    """What was wrong with the state, if anything. The key is omitted in checkpoints of releases that did not check."""
    data_state: dict[str, Any] = field(default_factory=dict)
    """See `Progress.data_state`. The key is omitted in checkpoints of releases that did not record it."""
    objective: str = ""
    """The name of the training objective, such as `sft` or `dpo`. The key is omitted if that is unknown."""
    evaluation: Evaluation | None = None
    """The evaluation of this step. The key is omitted if the step had none that can be compared with others."""
    validation: dict[str, Any] = field(default_factory=dict)
    """See `Progress.validation`. The key is omitted before the run's first evaluation."""
    vocabulary: VocabularyRecord | None = None
    """Identifies the tokenizer's vocabulary. The key is omitted if that is unknown."""
    milestones: list[int] = field(default_factory=list)
    """See `Progress.milestones`. The key is omitted if there are none."""
    recent_steps: dict[str, Any] = field(default_factory=dict)
    """See `Progress.recent_steps`. The key is omitted unless spikes are skipped."""
    first_saved_steps: dict[str, list[int]] = field(default_factory=dict)
    """See `Progress.first_saved_steps`. The key is omitted in checkpoints of releases that did not record them."""

    def progress(self) -> Progress:
        """Return a copy of the training progress that this checkpoint recorded."""
        merged_by = self.consumed_by if self.merged_by is None else self.merged_by
        tables = (self.consumed_by, merged_by, self.paces, self.prices, self.debts)
        copies: list[Any] = [*(dict[str, Any](table) for table in tables), [*self.topology_changes]]
        progress = Progress(self.step, self.consumed, *copies)
        progress.data_state = copy.deepcopy(self.data_state) or self._convert_positions(merged_by)
        progress.validation = copy.deepcopy(self.validation)
        progress.milestones = [*self.milestones]
        progress.recent_steps = copy.deepcopy(self.recent_steps)
        progress.first_saved_steps = copy.deepcopy(self.first_saved_steps)
        return progress

    def _convert_positions(self, merged_by: dict[str, int]) -> dict[str, Any]:
        """Return the data state of a checkpoint that has only the clusters' data positions."""
        read = self.consumed_by | {self.cluster: self.consumed}
        return DataState.from_positions(
            step=self.step,
            clusters=self.placement.clusters,
            read=read,
            merged=read if merged_by == self.consumed_by else merged_by,
            split=self.data_split,
            fingerprint=self.data,
            divisions=self.topology_changes,
        ).to_json()

    @property
    def has_legacy_layout(self) -> bool:
        """Whether the pretrained model must be built as in moe_fragment 0.1 to match this checkpoint.

        That release handled multimodal models and tied weights differently.
        """
        return self.base is None or self.base.legacy_layout

    def to_json(self) -> dict[str, Any]:
        """Return the manifest as a JSON-serializable dictionary."""
        base = None if self.base is None else self.base.to_json()
        fields = {key: value for key, value in vars(self).items() if value or key not in _OPTIONAL_KEYS}
        if self.identity is not None:
            fields["identity"] = IDENTITY.dump_python(self.identity, mode="json")
        if self.frozen is not None:
            fields["frozen"] = asdict(self.frozen)
        if self.health is not None:
            fields["health"] = asdict(self.health)
        if self.evaluation is not None:
            fields["evaluation"] = asdict(self.evaluation)
        if self.vocabulary is not None:
            fields["vocabulary"] = asdict(self.vocabulary)
        return {**fields, "placement": self.placement.to_dict(), "base": base}

    @staticmethod
    def from_json(data: dict[str, Any], where: str) -> Manifest:
        """Parse and validate a manifest. `where` names its source in error messages."""
        try:
            placement = Placement.from_dict(data["placement"])
            fields = {name: data[name] for name in Manifest.__dataclass_fields__ if name in data}
            return _FIELDS.validate_python({**fields, "placement": placement})
        except ValidationError as error:
            reason = explain(error, "")
        except (KeyError, TypeError, PlacementError) as error:
            reason = str(error)
        raise CheckpointError(f"{where}: invalid checkpoint manifest: {reason}")


_OPTIONAL_KEYS = (
    "objective",
    "frozen",
    "compute_dtype",
    "user_state",
    "data_split",
    "topology_changes",
    "identity",
    "saved_alone",
    "masked",
    "health",
    "data_state",
    "evaluation",
    "validation",
    "vocabulary",
    "milestones",
    "recent_steps",
    "first_saved_steps",
)
_FIELDS = TypeAdapter(Manifest)


def save(
    run: Path,
    manifest: Manifest,
    tensors: Tensors,
    *,
    rank: int,
    gather: Callable[[Any], list[Any]],
    keep: int | None,
    confirmed: int = 0,
    pending: Collection[int] = (),
    beside: Callable[[], None] | None = None,
) -> Path:
    """Write a checkpoint and return its path. Collective over the cluster, whose ranks must share a file system.

    Args:
        run: the cluster's run directory.
        manifest: must be equal on all ranks.
        tensors: this rank's tensors by key.
        gather: all-gathers one JSON-serializable object per rank of the cluster.
        keep: the number of checkpoints to retain; None deletes nothing.
        confirmed: see `Retention.confirmed`.
        pending: see `Retention.pending`.
        beside: a callback that writes additional files before this rank's tensors.

    Raises:
        CheckpointError: on all ranks, if any rank cannot write. Earlier checkpoints are untouched.
    """
    final = final_path(run, manifest.step)
    partial = partial_path(run, manifest.step)
    if rank == 0:
        with contextlib.suppress(OSError):  # writing reports the problem to all ranks
            keep_only(run, saved_steps(run))
    gather(None)
    files = gather(_catch_error(_write_part, partial, f"rank-{rank:05d}.safetensors", tensors, beside))
    failed = next((file["error"] for file in files if "error" in file), None)
    if rank == 0:
        identity = manifest.identity or Identity()
        retention = Retention(
            cluster=manifest.cluster, identity=identity, keep=keep, confirmed=confirmed, pending=pending
        )
        outcome = (
            {"error": failed} if failed else _catch_error(_finish, run, partial, manifest, files, retention)
        )
        if "error" in outcome:
            shutil.rmtree(partial, ignore_errors=True)
    else:
        outcome = {}
    failed = gather(outcome)[0].get("error")
    if failed:
        raise CheckpointError(f"{final}: cannot be written ({failed}); earlier checkpoints are untouched")
    return final


def seal(run: Path, manifest: Manifest, files: Sequence[dict[str, Any]]) -> None:
    """Write the manifest of a checkpoint whose tensor files are already on disk.

    `files` holds the manifest entries of those files, which are in the checkpoint's temporary directory. Call
    `promote_checkpoint` afterwards to move the directory to its final path.

    Raises:
        CheckpointError: the manifest cannot be written.
    """
    try:
        _write_manifest(partial_path(run, manifest.step), manifest, [*files])
    except OSError as error:
        raise CheckpointError(f"{final_path(run, manifest.step)}: cannot be written ({error})") from None


def _catch_error(function: Callable[..., dict[str, Any]], *arguments: Any) -> dict[str, Any]:
    """Call `function` and return any error as a value, because raising would leave the other ranks waiting."""
    try:
        return function(*arguments)
    except Exception as error:
        return {"error": str(error) or repr(error)}


def _write_part(
    partial: Path, name: str, tensors: Tensors, beside: Callable[[], None] | None
) -> dict[str, Any]:
    partial.mkdir(parents=True, exist_ok=True)
    if beside is not None:
        beside()
    return write_rank_file(partial / name, tensors)


def _finish(
    run: Path,
    partial: Path,
    manifest: Manifest,
    files: list[dict[str, Any]],
    retention: Retention,
) -> dict[str, Any]:
    _write_manifest(partial, manifest, files)
    promote_checkpoint(run, manifest.step)
    keep_only(run, saved_steps(run))
    if retention.keep is not None:
        prune(run, retention)
    publish_listing(run)
    return {}


def _write_manifest(partial: Path, manifest: Manifest, files: list[dict[str, Any]]) -> None:
    fsync_path(write_manifest(partial, {"files": files, **manifest.to_json()}))
    fsync_path(partial)


class Checkpoint:
    """Reads one cluster's checkpoint directory. File sizes are checked on opening, and data as it is read.

    Raises:
        CheckpointError: the checkpoint is missing, corrupt or of an unsupported version.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        fields, digest = read_manifest(path)
        self.digest = digest
        """The manifest's hash. It identifies the whole checkpoint, because the manifest lists every file's hash."""
        self._pieces: dict[tuple[str, str], list[tuple[int, str, str]]] = {}
        self._files: dict[str, RankFile] = {}
        try:
            self.manifest = Manifest.from_json(fields, str(path / MANIFEST))
        except CheckpointError as error:
            raise DamagedError(str(error)) from None
        if step_of(path) not in (None, self.manifest.step):
            raise DamagedError(
                f"{path / MANIFEST}: records step {self.manifest.step}, but the directory is named for another step"
            )
        try:
            for file in fields["files"]:
                self._files[file["name"]] = RankFile(path, file)
                for key in file["tensors"]:
                    kind, name, offset = key.split("|")
                    self._pieces.setdefault((kind, name), []).append((int(offset), file["name"], key))
        except CheckpointError:
            raise
        except KeyError, TypeError, ValueError, AttributeError:
            raise DamagedError(f"{path / MANIFEST}: its list of files is damaged") from None
        for pieces in self._pieces.values():
            pieces.sort()

    def verify(self, rank: int = 0, ranks: int = 1) -> None:
        """Verify the hashes of all files, or of this rank's share of them.

        Raises:
            DamagedError: a file is corrupt.
        """
        for file in list(self._files.values())[rank::ranks]:
            file.verify()

    def open_files(self) -> None:
        """Open all files now, so that they stay readable if the checkpoint is deleted."""
        for file in self._files.values():
            file.open()

    def read(self, kind: str, name: str, offset: int, size: int) -> torch.Tensor:
        """Return elements [offset, offset + size) of a parameter's weights, optimizer moment or sync state.

        Raises:
            CheckpointError: the checkpoint lacks part of that range, or the range is corrupt.
        """
        result, filled, pieces = torch.empty(size), 0, self._pieces.get((kind, name), [])
        # Pieces are disjoint, so their offsets alone tell which files to open.
        first = max(0, bisect_left(pieces, (offset + 1,)) - 1)
        while first and pieces[first - 1][0] == pieces[first][0]:  # an empty piece can share its offset
            first -= 1
        for start, file, key in pieces[first : bisect_left(pieces, (offset + size,))]:
            piece = self._files[file].open()[key]
            width, end = piece.dtype.itemsize, min(start + math.prod(piece.shape), offset + size)
            for low in range(max(start, offset), end, CHUNK_BYTES // width):
                high = min(low + CHUNK_BYTES // width, end)
                data = piece.read_bytes((low - start) * width, (high - low) * width)
                result[low - offset : high - offset] = data.view(piece.dtype)
                filled += high - low
        if filled != size:
            raise CheckpointError(
                f"{self.path}: holds {filled} of {size} elements of the '{kind}' tensor for {name}; load the "
                "checkpoint with the model and sync settings that wrote it"
            )
        return result

    def extra(self, key: str) -> torch.Tensor | None:
        """Return an unsharded tensor, such as a rank's RNG state, by its full key; None if it is missing."""
        kind, name, _ = key.split("|")
        for _, file, stored in self._pieces.get((kind, name), []):
            if stored == key:
                return self._files[file].open()[key].read()
        return None

    def tensors(self, kind: str) -> dict[str, torch.Tensor]:
        """Return all stored tensors of one kind, such as `weight` or `buffer`, by their full keys."""
        pieces = [piece for name in self.names(kind) for piece in self._pieces[kind, name]]
        return {key: self._files[file].open()[key].read() for _, file, key in pieces}

    @property
    def kinds(self) -> set[str]:
        """The kinds of tensors in this checkpoint, such as `weight` and `buffer`."""
        return {kind for kind, _ in self._pieces}

    def holds(self, kind: str, name: str) -> bool:
        """Return whether the checkpoint has a tensor of this kind, such as `weight`, for parameter `name`."""
        return (kind, name) in self._pieces

    def names(self, kind: str) -> list[str]:
        """Return the sorted names of all tensors of one kind, such as `weight` or `buffer`."""
        return sorted(name for stored, name in self._pieces if stored == kind)
