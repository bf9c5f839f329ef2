"""Finds the base model and the adapter that a training stage starts from: in a model, a peft adapter or a run.

A run is first exported, so that the new stage does not depend on the earlier run's checkpoints.
"""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Literal

from huggingface_hub import list_repo_files

from moe_fragment.catalog.parts import short_hash
from moe_fragment.export import export
from moe_fragment.export.errors import IncompleteAdapterError
from moe_fragment.fabric import Fabric
from moe_fragment.models.pretrained.adapter import ADAPTER_CONFIG, StoredAdapter
from moe_fragment.models.pretrained.source import Source
from moe_fragment.remote_storage.address import remote_address
from moe_fragment.run_directory import latest_manifest
from moe_fragment.schema import ConfigError
from moe_fragment.wire_formats.weight_files import entry_files


@dataclass(frozen=True)
class StageSource:
    """The values of `model.pretrained` and `model.adapter` for a new stage."""

    pretrained: str
    adapter: str | None = None
    step: int | None = None
    """The exported step, if the stage starts from a run."""
    warnings: tuple[str, ...] = ()
    """How the export differs from the model that the run trained."""


def is_run(name: str) -> bool:
    """Return whether `name` is a run directory, or the address of a run in remote storage."""
    path = Path(os.path.expanduser(name))
    if any((path / file).is_file() for file in ("config.json", ADAPTER_CONFIG)):
        return False
    return (
        remote_address(name) is not None or any(path.glob("*/checkpoints")) or any(path.glob("*/schema.json"))
    )


def from_files(name: str, base: str | None = None) -> StageSource:
    """Return the source for a model or a peft adapter. `base` replaces the base model that an adapter names.

    Raises:
        ConfigError: the adapter cannot be continued, or its base model is unknown.
    """
    if not _is_adapter(name):
        return StageSource(name)
    adapter = StoredAdapter(name)
    pretrained = base or adapter.config.base_model_name_or_path
    remedy = "name the base model in model.pretrained, or call fleet.build(BASE, adapter=...)"
    if not pretrained:
        raise adapter.error(f"does not name its base model; {remedy}")
    if pretrained.startswith(("/", ".")) and not os.path.isdir(pretrained):
        raise adapter.error(f"was trained on {pretrained!r}, which is not on this machine; {remedy}")
    return StageSource(pretrained, adapter.source.name)


def from_run(
    run: str, directory: Path, *, step: int | Literal["best"] | None = None, base: str | None = None
) -> StageSource:
    """Export a run in fp32 to the absent or empty `directory`: its adapter if that holds all of its training.

    Raises:
        ConfigError: the run cannot be exported.
    """
    write = partial(export, os.path.expanduser(run), directory, step=step, base=base, serving=False)
    try:
        exported = write(adapter="auto")
    except IncompleteAdapterError:
        exported = write()
    if exported.omits_trained_buffers:
        shutil.rmtree(directory)
        exported = write()
    source = from_files(str(directory.resolve()), base)
    return replace(source, step=exported.step, warnings=tuple(exported.warnings))


def for_script(name: str, cluster_directory: Path, fabric: Fabric) -> StageSource:
    """Return the source for the argument of `FleetManager.build`. Collective over the cluster."""
    if not is_run(name):
        return from_files(name)
    outcome: StageSource | str = ""
    if fabric.local_rank == 0:
        try:
            outcome = _export_once(name, cluster_directory)
        except (ConfigError, OSError) as error:
            outcome = str(error)
    outcome = fabric.cluster_broadcast(outcome)
    if isinstance(outcome, str):
        raise ConfigError(f"FleetManager.build: {outcome}")
    return outcome


def _export_once(run: str, cluster_directory: Path) -> StageSource:
    """Export a run into the new run's directory. Once that has a checkpoint, it keeps the step that it started from."""
    address = remote_address(run) or os.path.abspath(os.path.expanduser(run))
    if Path(address) == Path(os.path.abspath(cluster_directory.parent)):
        raise ConfigError(f"{run} is this run's own directory; set another `name` for the new stage")
    directory = cluster_directory.resolve() / f".stage-{short_hash(address)}"
    latest = latest_manifest(cluster_directory)
    if latest is not None and directory.is_dir():
        return from_files(str(directory))
    stages = ((latest[1].get("base") or {}).get("earlier_stages") if latest else None) or [{}]
    staged = directory.with_suffix(".partial")
    for path in (staged, directory):
        shutil.rmtree(path, ignore_errors=True)
    cluster_directory.mkdir(parents=True, exist_ok=True)
    exported = from_run(run, staged, step=stages[-1].get("step"))
    staged.rename(directory)
    return replace(from_files(str(directory)), step=exported.step, warnings=exported.warnings)


def _is_adapter(name: str) -> bool:
    """Return whether `name` holds an adapter. A merged model sometimes has its adapter's files left beside it."""
    try:
        source = Source.locate(name, marker=ADAPTER_CONFIG)
    except Exception:  # the hub client has no common base class; loading the model reports any real problem
        return False
    files = set(os.listdir(source.directory))
    if source.revision is not None:
        with suppress(Exception):  # offline, the cache decides
            files |= set(list_repo_files(name, revision=source.revision))
    return files.isdisjoint(entry_files({}))
