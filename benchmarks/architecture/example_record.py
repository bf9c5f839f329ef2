"""Measures the exports of `benchmarks.architecture.example`, and writes what the notebooks show of its runs."""

from __future__ import annotations

import json
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from moe_fragment.data.mixture import ClusterData
from moe_fragment.export import export
from moe_fragment.models.routing import route_text
from moe_fragment.observe import RunLog
from moe_fragment.observe.layout import Schema
from moe_fragment.placement import Placement
from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.planning.shape import from_transformers
from moe_fragment.schema import load_json
from moe_fragment.settings.recipe import Recipe

FOUR_SITES = "four-sites"
_HELD_OUT_SEQUENCES = 512
"""Of each source."""
_BATCH = 16
_STEPS_BEFORE_LOSS = 10
_STEPS_AFTER_RETURN = 10
_UNCHANGED = ("schema.json", "placement.json", "topology.yaml")
_TABLES = ("metrics.jsonl", "evaluations.jsonl")
_ARRAYS = ("load.bin", "traffic.bin", "wan.bin")


def cooldown_of(run: Path) -> Path:
    """Return the recipe of a run's only cool-down."""
    (path,) = run.glob("cooldown-*.yaml")
    return path


def held_out_text(recipe: Recipe) -> dict[str, torch.Tensor]:
    """Return the held-out sequences of each source."""
    config = recipe.data.model_copy(update={"eval_sequences": _HELD_OUT_SEQUENCES})
    data = ClusterData(config, recipe.fleet().names, 0)
    return {source: data.evaluation(source) for source in config.domains}


@torch.no_grad()
def mean_loss(model: Any, sequences: torch.Tensor) -> float:
    """Return the cross-entropy of a transformers model, per token."""
    total = 0.0
    for batch in sequences.split(_BATCH):
        logits = model(input_ids=batch[:, :-1], use_cache=False).logits
        total += float(
            torch.nn.functional.cross_entropy(logits.transpose(1, 2), batch[:, 1:], reduction="sum")
        )
    return total / sequences[:, 1:].numel()


def expert_use(model: Any, tokenizer: Any, text: Mapping[str, torch.Tensor], run: RunLog) -> pd.DataFrame:
    """Return how often the held-out text of each source selects each expert, and the cluster that has trained it."""
    placement = Placement.from_dict(load_json(run.directories[0] / "placement.json"))
    experts = [
        {"layer": layer, "expert": expert, "cluster": placement.clusters[placement.holders(layer, expert)[0]]}
        for layer in placement.layers
        for expert in range(placement.num_experts)
    ]
    table = pd.DataFrame(experts)
    for source, sequences in text.items():
        routed = [route_text(model, tokenizer, each).ids_LTK for each in tokenizer.batch_decode(sequences)]
        by_layer = np.concatenate(routed, axis=1)
        table[source] = np.concatenate(
            [np.bincount(ids.ravel(), minlength=placement.num_experts) for ids in by_layer]
        )
    return table


def curve(logs: list[RunLog]) -> pd.DataFrame:
    """Return the evaluations of a run and of its cool-down, with the tokens that were trained until then."""
    tokens = pd.concat(log.steps.groupby("step")["tokens"].sum() for log in logs).cumsum()
    losses = pd.concat(log.evaluations.groupby("step")["loss"].first() for log in logs)
    return pd.DataFrame({"tokens": tokens[losses.index].astype(int), "loss": losses}).reset_index()


def phases(run: RunLog, cooldown: RunLog) -> Iterator[dict[str, Any]]:
    """Yield the steps that a cluster has missed, and those of the cool-down."""
    for cluster, steps in run.absent.groupby("cluster", observed=True)["step"]:
        yield {"phase": f"{cluster} lost", "first_step": steps.min(), "last_step": steps.max()}
    yield {
        "phase": "cool-down",
        "first_step": cooldown.step_numbers[0],
        "last_step": cooldown.step_numbers[-1],
    }


def copy_steps(source: Path, target: Path, steps: range) -> None:
    """Copy some steps of one cluster's log. Its events and its recipe are left out, since they name paths."""
    target.mkdir(parents=True)
    for name in _UNCHANGED:
        shutil.copyfile(source / name, target / name)
    for name in _TABLES:
        lines = (source / name).read_text().splitlines(keepends=True)
        (target / name).write_text("".join(line for line in lines if json.loads(line).get("step") in steps))
    dtypes = Schema.read(source).records()
    for name in _ARRAYS:
        records = np.fromfile(source / name, dtypes[name])
        records[np.isin(records["step"], steps)].tofile(target / name)


def write_record(baselines: Mapping[str, Path], cpu_seconds: Mapping[str, float], out: Path) -> pd.DataFrame:
    """Replace the directory `out` with the record of the finished runs, and return their results."""
    main = RunLog("runs/new")
    paths = {FOUR_SITES: cooldown_of(Path("runs/new")), **baselines}
    recipes = {name: Recipe.load(path) for name, path in paths.items()}
    text = held_out_text(recipes[FOUR_SITES])
    tables = {}
    curves = {}
    results = []
    for name, recipe in recipes.items():
        log = RunLog(recipe.run_directory)
        curves[name] = curve([main, log] if name == FOUR_SITES else [log])
        with tempfile.TemporaryDirectory() as directory:
            export(recipe.run_directory, directory)
            model = AutoModelForCausalLM.from_pretrained(directory, trust_remote_code=True)
            tokenizer = AutoTokenizer.from_pretrained(directory, trust_remote_code=True)
        losses = {f"{source}_loss": mean_loss(model, sequences) for source, sequences in text.items()}
        parameters = count(from_transformers(model.config.to_dict()))
        results.append(
            {
                "model": name,
                "parameters": model.num_parameters(),
                "active_parameters": parameters.active,
                "tokens": curves[name]["tokens"].iloc[-1],
                "loss": np.mean([*losses.values()]),
                **losses,
                "cpu_hours": cpu_seconds[name] / 3600,
            }
        )
        if name == FOUR_SITES:
            tables["experts"] = expert_use(model, tokenizer, text, main)
            tables["phases"] = pd.DataFrame(phases(main, log))
    tables["results"] = pd.DataFrame(results)
    tables["curves"] = pd.concat(curves, names=["model"]).reset_index("model")
    shutil.rmtree(out, ignore_errors=True)
    out.mkdir(parents=True)
    for name, table in tables.items():
        table.to_csv(out / f"{name}.csv", index=False, float_format="%.5g")
    missed = main.absent["step"]
    around_loss = range(missed.min() - _STEPS_BEFORE_LOSS, missed.max() + _STEPS_AFTER_RETURN + 1)
    for log_directory in main.directories:
        copy_steps(log_directory, out / FOUR_SITES / log_directory.name, around_loss)
    return tables["results"]
