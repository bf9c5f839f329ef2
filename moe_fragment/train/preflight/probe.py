"""Probe torch, transformers and DeepSpeed in a subprocess, so that `moe-fragment doctor` need not import them.

`python -m moe_fragment.train.preflight.probe [CLUSTER,CLUSTER RECIPE [FIELD=VALUE ...]]` prints each result as soon as
it is known, as one line of JSON with a `topic`.
"""

from __future__ import annotations

import importlib
import json
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from moe_fragment.import_speedup import heavy_imports
from moe_fragment.run_directory import (
    latest_manifest,
)
from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe

_TRAINER_MODULES = ("moe_fragment.train.main", "moe_fragment.train.trainer", "moe_fragment.building.builder")
"""The modules that a rank imports before it starts training."""


def main(argv: Sequence[str]) -> None:
    """Check the installed training libraries and the recipe in `argv`, if any; print each result as a JSON line."""
    _report("torch", **_probe_torch())
    if argv:
        clusters, path, *overrides = argv
        _report(
            "model",
            **_probe_model(Recipe.load(Path(path), overrides), clusters.split(",") if clusters else []),
        )
    _report("trainer", refused=_probe_trainer())


def _report(topic: str, **facts: Any) -> None:
    sys.stdout.write(f"{json.dumps({'topic': topic, **facts})}\n")
    sys.stdout.flush()


def _probe_torch() -> dict[str, Any]:
    """Return the number of usable GPUs and their bf16 support, or the reason why none is usable."""
    try:
        with heavy_imports():
            import torch
        module = torch.get_device_module(torch.accelerator.current_accelerator() or "cuda")
        module.init()  # Raises with the reason if the device is unusable.
        native = {"including_emulation": False} if module in (torch.cuda, torch.xpu) else {}
        return {"gpus": module.device_count(), "bf16": module.is_bf16_supported(**native), "why": ""}
    except Exception as error:  # The exception type depends on the cause.
        return {"gpus": 0, "bf16": False, "why": _first_line(error)}


def _probe_model(recipe: Recipe, clusters: Sequence[str]) -> dict[str, Any]:
    """Validate a training recipe for the named clusters, and return a report.

    The report holds validation errors and estimates of memory and disk use. It also lists existing checkpoints that
    were written for a different model or by a different cluster.
    """
    refused: list[str] = []
    try:
        with heavy_imports():
            from moe_fragment.checkpoint.compatibility import resume_mismatch
            from moe_fragment.data.shared_cache import cache_folder
            from moe_fragment.train.model_builder import check_model, configuration_of
            from moe_fragment.train.preflight.data_lengths import find_sample, sampled_job
            from moe_fragment.train.preflight.data_preview import data_errors
            from moe_fragment.train.preflight.dry_run import recipe_forecast
            from moe_fragment.train.preflight.requirements import estimate_requirements
    except Exception as error:  # doctor reports this line, and the model as not checked
        sys.exit(f"{type(error).__name__}: {_first_line(error)}")
    try:
        cache_folder(recipe.data.cache_dir)
    except ConfigError as error:
        refused.append(str(error))
    try:
        check_model(recipe, recipe.fleet())
    except Exception as error:  # A rank would fail with the same error.
        return {"refused": [*refused, _first_line(error)], "needs": {}, "others": []}
    refused = refused or data_errors(recipe, clusters)
    mismatches = []
    for run, manifest in _manifests(recipe, clusters):
        differs = resume_mismatch(manifest["model"], configuration_of(recipe).to_dict())
        if manifest["cluster"] != run.name:
            mismatches.append(
                f"{run}: its checkpoints were written by cluster {manifest['cluster']}, not {run.name}"
            )
        elif differs:
            mismatches.append(f"{run}: its newest checkpoint {differs}")
    hidden_size = configuration_of(recipe).get_text_config(decoder=True).hidden_size
    result: dict[str, Any] = {
        "refused": refused,
        "others": mismatches,
        "notes": recipe.deepspeed_notes(clusters, hidden_size),
    }
    try:
        job = sampled_job(recipe, find_sample(recipe))
        needs, forecast = estimate_requirements(recipe, clusters, job), recipe_forecast(recipe, job)
    except Exception as error:  # a model that the planner cannot describe can still be trained
        return {**result, "needs": {}, "why": _first_line(error)}
    return {
        **result,
        "needs": needs,
        "notes": result["notes"] + forecast.notes,
        "warnings": forecast.warnings,
    }


def _manifests(recipe: Recipe, clusters: Sequence[str]) -> Iterator[tuple[Path, dict[str, Any]]]:
    """Yield (run directory, manifest of the latest checkpoint) for each cluster that has a checkpoint.

    If a manifest is damaged, the next older checkpoint is used. Resuming a run follows the same rule.
    """
    for name in clusters:
        run = recipe.run_directory / name
        latest = latest_manifest(run)
        if latest and {"model", "cluster"} <= latest[1].keys():
            yield run, latest[1]


def _probe_trainer() -> str:
    """Import the trainer, and return the error message, or an empty string on success."""
    try:
        with heavy_imports():
            for name in _TRAINER_MODULES:
                importlib.import_module(name)
    except Exception as error:  # Third-party imports can raise anything.
        return f"{type(error).__name__}: {_first_line(error)}"
    return ""


def _first_line(error: Exception) -> str:
    return (str(error).strip() or type(error).__name__).partition("\n")[0]


if __name__ == "__main__":
    main(sys.argv[1:])
