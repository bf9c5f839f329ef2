"""Compare architectures at equal active parameters and tokens.

`init` writes every recipe for four sites, on the text from `benchmarks.architecture.data`. On four sites, `launch`
trains it in about 30 CPU minutes, and resumes if it is interrupted. In one process, a plain PyTorch loop trains the
same initial weights on the same batches, without compression, in half that time. Recorded runs are skipped, and several
processes may add to one record. Seed 10 is for tuning, and seeds 0 to 2 are for comparing the variants.
"""

from __future__ import annotations

import itertools
import os
from dataclasses import asdict, dataclass, fields
from pathlib import Path
from typing import Any

import pandas as pd
import torch

from benchmarks.architecture.recipes import run_command, write_recipe
from benchmarks.architecture.simulation import Method, simulate
from benchmarks.architecture.variants import ONE_SITE, SITES, VARIANTS, model_config, planned_bytes
from benchmarks.fleet import ROOT, answer, command_line, say, table
from benchmarks.records import Record
from moe_fragment.observe import RunLog
from moe_fragment.observe.architecture_results import (
    DENSE,
    EVERY,
    HEADINGS,
    ONE_PROCESS,
    TUNING_SEED,
    architecture_results,
    compared_runs,
)
from moe_fragment.observe.task_results import Estimate
from moe_fragment.settings.recipe import Recipe

RECORDED = ROOT / "notebooks" / "recorded" / "architecture" / "study.csv"
_PINNED = {
    "placement.policy": "even",
    "experts.exchange": "tokens",
    "experts.dispatch_quantization": "int8",
    "sync": {"strategy": "allreduce", "codec": "int8", "requantize": True},
}
"""What `init` writes for a model of 60B parameters on four sites with 10 Gbit/s."""
_REPLICATED = {
    "placement.policy": "replicated",
    "experts.exchange": "local",
    "sync": {"strategy": "diloco", "every": 30, "outer": {"auto_scale": True}},
}


@dataclass(frozen=True, kw_only=True)
class Run:
    """The settings that identify a row of the record."""

    variant: str
    fleet: str
    """`one-process`, or `four-sites` for four clusters on this machine."""
    rate_factor: float
    """The learning rate, relative to the one that `init` chooses."""
    seed: int

    @property
    def name(self) -> str:
        """The name of the run's directory."""
        return f"{self.variant}-{self.fleet}-x{self.rate_factor:g}-s{self.seed}"


def settings_of(run: Run) -> dict[str, Any]:
    """Return a run's recipe fields. A model is pinned unless one site could hold it."""
    layout = _PINNED if planned_bytes(run.variant) else _REPLICATED
    return {"model.config": model_config(run.variant), "model.activation_checkpointing": False, **layout}


def train_in_one_process(path: Path, overrides: list[str]) -> dict[str, Any]:
    """Train a recipe exactly, without this package's runtime, and return the measured columns."""
    recipe = Recipe.load(path, overrides)
    torch.set_num_threads(1)
    return {
        "sync": "none",
        "tokens": recipe.train.steps * recipe.train.global_batch_size * recipe.data.sequence_length,
        "loss": simulate(recipe, Method(), SITES),
        "bytes_per_token": 0,
    }


def train_on_fleet(path: Path, overrides: list[str]) -> dict[str, Any]:
    """Launch a recipe, and return the measured columns."""
    recipe = Recipe.load(path, overrides)
    run_command("launch", path, *overrides)
    result = RunLog(recipe.run_directory).summary()
    sent = result["wan_bytes"]
    return {
        "sync": recipe.sync.strategy,
        "tokens": result["tokens"],
        "loss": result["eval_loss"],
        "bytes_per_token": (sent["dispatch"] + sent["combine"]) / result["tokens"],
    }


def measure(run: Run, data: Path, out: Path) -> dict[str, Any]:
    """Train one run, and return its row."""
    summary = write_recipe(
        out / "recipes" / run.name,
        data,
        clusters=SITES,
        seed=run.seed,
        settings={"out": str(out), **settings_of(run)},
    )
    path = summary["recipe"]
    recipe = Recipe.load(path)
    learning_rate = float(f"{run.rate_factor * recipe.train.learning_rate:.3g}")
    train = train_in_one_process if run.fleet == ONE_PROCESS else train_on_fleet
    before = os.times()
    measured = train(path, [f"train.learning_rate={learning_rate}"])
    after = os.times()
    return asdict(run) | {
        "learning_rate": learning_rate,
        "optimizer": recipe.train.optimizer,
        "parameters": summary["parameters"],
        "active_parameters": summary["active_parameters"],
        "planned_bytes_per_token": planned_bytes(run.variant),
        **measured,
        "cpu_s": round(sum(after[:4]) - sum(before[:4])),
    }


def differences(rows: pd.DataFrame) -> str:
    """Tabulate each model's loss minus those of the alternatives, paired by seed."""
    losses = {name: runs["loss"] for name, runs in compared_runs(rows).items()}
    references = [name for name in (DENSE, ONE_SITE, EVERY) if name in losses]
    cells = []
    for name in (result.name for result in architecture_results(rows) if result.name != DENSE):
        row = {"model": name}
        for reference in references:
            paired = (losses[name] - losses[reference]).dropna()
            row[reference] = f"{Estimate.of(paired):+.3f}" if name != reference and len(paired) else ""
        cells.append(row)
    return table({"model": "{model}"} | {f"loss minus {name}": f"{{{name}}}" for name in references}, cells)


def render(rows: pd.DataFrame) -> str:
    """Format the losses of the tuning seed by learning rate, and then the comparison on the other seeds."""
    tuning = rows[rows["seed"] == TUNING_SEED].pivot(
        index=["variant", "fleet"], columns="rate_factor", values="loss"
    )
    results = [dict(zip(HEADINGS, result.cells(), strict=True)) for result in architecture_results(rows)]
    columns = {heading: f"{{{heading}}}" for heading in HEADINGS}
    by_rate = [] if tuning.empty else [tuning.to_string(na_rep="", float_format="%.4f")]
    return "\n\n".join([*by_rate, table(columns, results), differences(rows)])


def main(argv: list[str] | None = None) -> None:
    parser = command_line("study", __doc__)
    parser.add_argument("--data", type=Path, help="the folder of text")
    parser.add_argument("--variants", nargs="+", choices=VARIANTS, default=[], metavar="VARIANT")
    parser.add_argument("--fleet", default=ONE_PROCESS, choices=[ONE_PROCESS, "four-sites"])
    parser.add_argument("--rate-factors", nargs="+", type=float, default=[1.0])
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument("--out", type=Path, default=Path("runs/architecture"), help="where the runs are kept")
    parser.add_argument("--record", type=Path, default=RECORDED, help="the CSV file of the results")
    options = parser.parse_args(argv)
    if options.variants and options.data is None:
        parser.error("--data: required to train; write it with `python -m benchmarks.architecture.data`")
    if not options.variants and not options.record.exists():
        parser.error(f"{options.record} does not exist; name the runs to train with --variants")
    keys = [field.name for field in fields(Run)]
    record = Record(path=options.record, keys=keys, lock=options.out / "record.lock")
    for seed, variant, factor in itertools.product(options.seeds, options.variants, options.rate_factors):
        run = Run(variant=variant, fleet=options.fleet, rate_factor=factor, seed=seed)
        if not record.contains(asdict(run)):
            row = measure(run, options.data, options.out.resolve())
            record.add([row])
            say(f"{run.name}: loss {row['loss']:.4f}")
    rows = record.read()
    answer("study", {"rows": rows.to_dict("records")}, render(rows), as_json=options.json)


if __name__ == "__main__":
    main()
