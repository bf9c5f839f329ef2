"""Writes consolidated checkpoints as a model or an adapter, with the files that accompany the weights."""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import torch

from moe_fragment.checkpoint.consolidate import ConsolidatedModel
from moe_fragment.checkpoint.format import Checkpoint
from moe_fragment.checkpoint.frozen_record import FrozenRecord
from moe_fragment.export.adapter import write_adapter
from moe_fragment.export.base import find_base, find_script_base
from moe_fragment.export.base_comparison import BaseComparison, BaseDifference, mark_adapter
from moe_fragment.export.card import write_model_card
from moe_fragment.export.errors import BASE_OPTION, MissingBaseError
from moe_fragment.export.fidelity import create_rounder, report_adapter, report_merged
from moe_fragment.export.files import copy_base_files, copy_run_files
from moe_fragment.export.finetuned import FineTunedModel, write_finetuned
from moe_fragment.export.initial_experts import UnsavedExperts
from moe_fragment.export.provenance import RunFiles
from moe_fragment.export.publishing import upload_command
from moe_fragment.export.result import Exported
from moe_fragment.export.script_runs import is_script_run, unsaved_parameters
from moe_fragment.export.serving.adapters import write_server_adapters
from moe_fragment.export.serving.commands import serve_model
from moe_fragment.export.standalone import write_standalone
from moe_fragment.models.pretrained.loading import Pretrained

_BASE_ONLY = "any files, tensors and config keys that only the base has"
_LOCAL_BASE = (
    "adapter_config.json names the base model by its path on this machine; to publish the adapter, export it with "
    "--base and the model's name on the hub"
)


def write_model(
    joined: ConsolidatedModel,
    first: Checkpoint,
    files: RunFiles,
    out: Path,
    *,
    cast: torch.dtype | None,
    adapter: bool,
    base: str | Path | None = None,
    lacks_experts: bool = False,
    warnings: Sequence[str] = (),
    serving: bool = True,
    frozen: Sequence[FrozenRecord] = (),
    difference: BaseDifference | None = None,
) -> Exported:
    """Write the weights in `joined` to the empty or absent directory `out`. For other arguments, see `export`.

    Args:
        first: the checkpoint that describes the model.
        cast: the dtype of the written weights, or None for that of the base model.
        lacks_experts: whether some experts were never saved, and have their initial weights.
        warnings: further warnings for the model card.
        frozen: the clusters' records of the frozen weights, which must match the base model.
        difference: replaces that check for a live model. Unless an `adapter` is written, `joined` holds the changed
            weights.
    """
    manifest = first.manifest
    cluster_directory = files.cluster_directory
    unsaved = [] if manifest.base else unsaved_parameters(manifest, joined.outline)
    pretrained: Pretrained | None
    if unsaved or (base and manifest.base is None and is_script_run(cluster_directory)):
        pretrained = find_script_base(manifest, base, unsaved)
        missing_base = ""
    else:
        pretrained, missing_base = find_base(manifest, base, needs_weights=not adapter)
    is_verified = bool(frozen) or difference is not None
    if difference is None:
        difference = _verify_base(pretrained, frozen, is_built=manifest.base is not None)
    if lacks_experts:
        joined.read_unsaved = UnsavedExperts(manifest, pretrained, cluster_directory).read
    with _remove_on_failure(out):
        copy_run_files(cluster_directory, out)
        if pretrained is None:
            dtype = cast or getattr(torch, manifest.base.dtype if manifest.base else "float32")
            rounder = create_rounder(manifest, cluster_directory)
            exported = report_merged(
                write_standalone(joined, first, out, dtype, rounder), rounder, dtype, None
            )
        elif adapter:
            model = FineTunedModel(pretrained, joined, first, needs_weights=False)
            exported = write_adapter(model, out, cast)
            if not serving:  # These say how to load the adapter with other libraries.
                exported.warnings.clear()
            exported.warnings.extend(mark_adapter(out, difference))
            if serving and not difference.changed:
                exported = report_adapter(exported, model, cast or torch.float32)
                exported.serving.extend(write_server_adapters(model, out, cast))
        else:
            left_out = copy_base_files(pretrained.source, out)
            model = FineTunedModel(pretrained, joined, first, casts=difference.casts)
            rounder = create_rounder(manifest, cluster_directory)
            exported = write_finetuned(model, out, cast, rounder)
            exported = report_merged(exported, rounder, cast or pretrained.dtype, model)
            exported.left_out.extend(left_out)
        if serving and not exported.adapter:
            exported.serving.extend(serve_model(exported, pretrained))
        if not (out / "tokenizer_config.json").exists():
            exported.left_out.append(
                "the tokenizer, which the run did not save; add it with save_pretrained()"
            )
        if unsaved and not is_verified:
            exported.warnings.append(
                f"{len(unsaved)} frozen parameters come from the base model; the run has no fingerprint of them, so "
                "make sure that the script trained with these same weights"
            )
        exported.warnings.extend([*difference.warnings, *warnings])
        # The reason for a missing base can name paths and hosts, so the card omits it.
        public = replace(exported, left_out=[_BASE_ONLY, *exported.left_out]) if missing_base else exported
        write_model_card(public, manifest, pretrained, files, fits_base=not (adapter and difference.changed))
    if missing_base:
        exported.left_out.insert(0, f"{_BASE_ONLY}, because {missing_base}")
    has_local_base = adapter and pretrained is not None and pretrained.source.revision is None
    return replace(exported, upload=upload_command(out), before_upload=_LOCAL_BASE if has_local_base else "")


def _verify_base(
    base: Pretrained | None, frozen: Sequence[FrozenRecord], *, is_built: bool
) -> BaseDifference:
    """Raise `CheckpointError` if the script trained with frozen weights that cannot be derived from `base`."""
    if base is None or not any(record.tensors or record.rounded_buffers for record in frozen):
        return BaseDifference()
    difference = BaseComparison(base).compare(frozen)
    if difference.changed:
        remedy = (
            "Call fleet.save_model(directory, merge=True) after the training loop of your script, and launch it "
            "again; it resumes from the last checkpoint"
        )
        if not is_built:
            remedy += f". Or save the changed base model with save_pretrained(), and pass it {BASE_OPTION}"
        raise MissingBaseError(
            f"{base.name!r} is not the model that was trained on: {difference.describe_changed()}, and checkpoints "
            f"omit frozen weights. {remedy}"
        )
    return difference


@contextmanager
def _remove_on_failure(out: Path) -> Iterator[None]:
    existed = out.exists()
    out.mkdir(parents=True, exist_ok=True)
    try:
        yield
    except BaseException:
        for path in out.iterdir():
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()
        if not existed:
            out.rmdir()
        raise
