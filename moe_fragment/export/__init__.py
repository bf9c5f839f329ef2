"""Exports the checkpoints of all clusters as one model for plain `transformers`, or as an adapter for plain `peft`.

A pretrained base model may have files, tensors and config keys that training did not change. These are copied into the
exported model, and any omissions are listed in `Exported.left_out`.

The export holds at most one layer in memory at a time.
"""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any, Literal

import torch

from moe_fragment.catalog.restore import Plan
from moe_fragment.catalog.warnings import describe_divergence, stale_warnings
from moe_fragment.checkpoint.consolidate import ConsolidatedModel
from moe_fragment.checkpoint.format import Checkpoint, CheckpointError
from moe_fragment.export.checkpoints import StepChoice, StoredRun, locate_run, open_checkpoints, whole_state
from moe_fragment.export.provenance import RunFiles
from moe_fragment.export.remote import downloaded_run
from moe_fragment.export.result import Exported, Fidelity, Serving
from moe_fragment.export.script_runs import is_script_run
from moe_fragment.export.writing import write_model
from moe_fragment.observe.run_warnings import newest_logged_save, run_warnings
from moe_fragment.remote_storage.address import remote_address
from moe_fragment.remote_storage.freshness import check_up_to_date
from moe_fragment.settings.objectives import OBJECTIVES

__all__ = ["Exported", "Fidelity", "Serving", "export", "open_checkpoints", "summary", "whole_state"]


def export(
    run: str | Path,
    out: str | Path,
    *,
    step: int | Literal["best"] | None = None,
    dtype: torch.dtype | Literal["auto"] = torch.float32,
    adapter: bool | Literal["auto"] = False,
    base: str | Path | None = None,
    serving: bool = True,
) -> Exported:
    """Write the model of a run with its tokenizer and a model card. LoRA adapters are merged by default.

    Args:
        run: the run directory, with one directory per cluster, or the run's address in remote storage.
        out: the directory to write; it must be empty or absent.
        step: the step of the checkpoint to export, or "best" for the one with the lowest validation loss. Default:
            the step from which the run would resume. A step at which training had diverged is exported only on request.
        dtype: the dtype of the written weights. "auto" uses the dtype of the pretrained base model. For an adapter or
            a model trained from scratch, "auto" means fp32. An update that rounding to nearest would shrink is
            rounded stochastically; see `Exported.fidelity`.
        adapter: write only the LoRA adapter, in peft's format, with a subdirectory in the layout of each inference
            server that can load it. "auto" does so if the run has an adapter.
        base: directory or hub name of the base model, if it has moved since training. If a custom training script
            froze parameters, the default is the name that the script passed to `from_pretrained`.
        serving: whether to prepare the export for inference servers, and to measure what loading an adapter loses.

    Raises:
        ConfigError: a checkpoint is missing or damaged, trunk replicas differ, the base model is unavailable or
            different, the run has continued elsewhere, or `out` is not empty. A failed export leaves no files behind.
    """
    is_chosen_by_run = step in (None, "best") and remote_address(run) is None
    unchecked = check_up_to_date(Path(run)) if is_chosen_by_run else []
    address = locate_run(run, step)
    run = Path(run)
    out = Path(out)
    if dtype not in ("auto", torch.float64, torch.float32, torch.float16, torch.bfloat16):
        raise CheckpointError(f"dtype: expected 'auto' or a dtype such as torch.bfloat16, got {dtype!r}")
    cast = dtype if isinstance(dtype, torch.dtype) else None
    if address is not None:
        _check_empty(out)
    with (
        nullcontext(StoredRun.in_directory(run))
        if address is None
        else downloaded_run(address, out) as stored
    ):
        exported = stored.read(
            step,
            partial(
                _write,
                stored,
                step=step,
                out=out,
                cast=cast,
                adapter=adapter,
                base=base,
                serving=serving,
            ),
        )
    exported.warnings.extend(unchecked)
    return exported


def _write(
    stored: StoredRun,
    plan: Plan,
    checkpoints: dict[str, Checkpoint],
    *,
    step: StepChoice,
    out: Path,
    cast: torch.dtype | None,
    adapter: bool | Literal["auto"],
    base: str | Path | None,
    serving: bool,
) -> Exported:
    assert plan.state is not None
    _check_empty(out)
    run = stored.directory
    warnings = stale_warnings(plan.state)
    if divergence := describe_divergence(stored.catalog, plan.state, "--step "):
        if step is None:
            raise CheckpointError(f"{run}: {divergence}. To export it anyway, pass --step {plan.state.step}")
        warnings.append(f"Training seems to have diverged at this step: {plan.state.divergence}.")
    first = next(iter(checkpoints.values()))
    manifest = first.manifest
    has_adapter = bool(manifest.peft) or (manifest.base is not None and manifest.base.lora is not None)
    if adapter == "auto":
        adapter = has_adapter
    if adapter and not has_adapter:
        raise CheckpointError(
            f"{run}: the run was trained without model.lora and has no adapter; omit --adapter"
        )
    warnings += stored.describe_mismatch() if step == "best" else _unsynced_warnings(first)
    warnings += _regression_warnings(first)
    exported = write_model(
        ConsolidatedModel(checkpoints),
        first,
        RunFiles(first.path.parent.parent, is_logged=plan.state.rollbacks >= stored.catalog.latest.rollbacks),
        out,
        cast=cast,
        adapter=adapter,
        base=base,
        serving=serving,
        frozen=[item.manifest.frozen for item in checkpoints.values() if item.manifest.frozen],
        lacks_experts=bool(plan.state.missing),
        warnings=[*run_warnings(run, manifest.step), *warnings],
    )
    # These are not for the card's readers.
    exported.warnings.extend(stored.describe_alternatives(step, plan, newest_logged_save(run)))
    return exported


def summary(exported: Exported) -> dict[str, Any]:
    """Return the description of an export that `export --json` prints."""
    return {**asdict(exported), "path": str(exported.path)}


def _unsynced_warnings(checkpoint: Checkpoint) -> list[str]:
    """Warn if the checkpoint has local steps that the global weights lack."""
    manifest = checkpoint.manifest
    if manifest.sync["ended"] or manifest.merged_by is None or manifest.merged_by == manifest.consumed_by:
        return []
    if not any(manifest.merged_by.values()):
        return [
            f"Step {manifest.step:,} precedes the first sync, so the weights that clusters share are untrained."
        ]
    return [
        f"Step {manifest.step:,} lies between two syncs. The weights that clusters share are from the earlier one."
    ]


def _regression_warnings(checkpoint: Checkpoint) -> list[str]:
    """Warn if a recipe's checkpoint is known to be worse than the model that the run started from."""
    objective = OBJECTIVES.get(checkpoint.manifest.objective)
    evaluation = checkpoint.manifest.evaluation
    if objective is None or objective.initial_loss is None or is_script_run(checkpoint.path.parent.parent):
        return []
    if evaluation is None or round(evaluation.value, 4) <= round(objective.initial_loss, 4):
        return []
    return [
        f"Step {evaluation.step:,} is worse than the model that the run started from ({evaluation.describe()} against "
        f"{objective.initial_loss:.4f})."
    ]


def _check_empty(out: Path) -> None:
    if out.exists() and (not out.is_dir() or any(out.iterdir())):
        problem = "the output directory is not empty" if out.is_dir() else "the output path is a file"
        raise CheckpointError(f"{out}: {problem}; choose another directory")
