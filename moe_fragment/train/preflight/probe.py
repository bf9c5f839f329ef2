"""What torch, transformers and DeepSpeed say about this host and a recipe, for `moe-fragment doctor`.

`python -m moe_fragment.train.preflight.probe [CLUSTER,CLUSTER RECIPE [FIELD=VALUE ...]]` prints a JSON object a line, each
with its `topic`, as soon as it is known. It is a program for those that may not import torch.
"""

from __future__ import annotations

import importlib
import json
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from moe_fragment.import_speedup import heavy_imports
from moe_fragment.run_directory import CheckpointError, checkpoint_path, read_manifest, saved_steps
from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe

_MADE_OF = ("moe_fragment.train.main", "moe_fragment.train.trainer")
"""What a rank imports until it trains."""


def main(words: Sequence[str]) -> None:
    """Say everything there is to say."""
    _say("torch", **_torch())
    if words:
        clusters, path, *overrides = words
        _say("model", **_model(Recipe.load(Path(path), overrides), clusters.split(",") if clusters else []))
    _say("trainer", refused=_trainer())


def _say(topic: str, **facts: Any) -> None:
    sys.stdout.write(f"{json.dumps({'topic': topic, **facts})}\n")
    sys.stdout.flush()


def _torch() -> dict[str, Any]:
    """How many GPUs it can use, and why none."""
    try:
        with heavy_imports():
            import torch
        gpus = torch.cuda.device_count()
        torch.cuda.init()  # which says what is wrong
        return {"gpus": gpus, "bf16": torch.cuda.is_bf16_supported(including_emulation=False), "why": ""}
    except Exception as error:  # of its own kind for each reason
        return {"gpus": 0, "bf16": False, "why": _first_line(error)}


def _model(recipe: Recipe, clusters: Sequence[str]) -> dict[str, Any]:
    """What a rank would refuse, what it would need, and whose checkpoints it would find."""
    refused: list[str] = []
    try:
        with heavy_imports():
            from moe_fragment.checkpoint.compatibility import other_model
            from moe_fragment.data.preview import data_errors
            from moe_fragment.data.shared_cache import cache_folder
            from moe_fragment.train.model_builder import check_model, configuration_of
            from moe_fragment.train.preflight.requirements import needs
    except Exception as error:  # doctor reports this line, and the model as not checked
        sys.exit(f"{type(error).__name__}: {_first_line(error)}")
    try:
        cache_folder(recipe.data.cache_dir)
    except ConfigError as error:
        refused.append(str(error))
    try:
        check_model(recipe, recipe.fleet())
    except Exception as error:  # a rank would end of it too
        return {"refused": [*refused, _first_line(error)], "needs": {}, "others": []}
    refused = refused or data_errors(recipe, clusters)
    others = []
    for run, manifest in _manifests(recipe, clusters):
        differs = other_model(manifest["model"], configuration_of(recipe).to_dict())
        if manifest["cluster"] != run.name:
            others.append(
                f"{run}: its checkpoints were written by cluster {manifest['cluster']}, not {run.name}"
            )
        elif differs:
            others.append(f"{run}: its newest checkpoint {differs}")
    hidden_size = configuration_of(recipe).get_text_config(decoder=True).hidden_size
    found = {"refused": refused, "others": others, "notes": recipe.deepspeed_notes(clusters, hidden_size)}
    try:
        return {**found, "needs": needs(recipe, clusters)}
    except Exception as error:  # a model that the planner cannot describe trains all the same
        return {**found, "needs": {}, "why": _first_line(error)}


def _manifests(recipe: Recipe, clusters: Sequence[str]) -> Iterator[tuple[Path, dict[str, Any]]]:
    """Of the newest checkpoint of each cluster that has any; a damaged one is passed over, as the run does it."""
    for name in clusters:
        run = recipe.run_directory / name
        for step in reversed(saved_steps(run)):
            try:
                manifest, _ = read_manifest(checkpoint_path(run, step))
            except CheckpointError:
                continue
            if {"model", "cluster"} <= manifest.keys():
                yield run, manifest
                break


def _trainer() -> str:
    """Why a rank could not be imported; empty if it can."""
    try:
        with heavy_imports():
            for name in _MADE_OF:
                importlib.import_module(name)
    except Exception as error:  # whatever a package's own code raises
        return f"{type(error).__name__}: {_first_line(error)}"
    return ""


def _first_line(error: Exception) -> str:
    return (str(error).strip() or type(error).__name__).partition("\n")[0]


if __name__ == "__main__":
    main(sys.argv[1:])
