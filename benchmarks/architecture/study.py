"""Compare architectures at equal active parameters and tokens.

Every run is written by `init` and trained by `launch`, on the text from `benchmarks.architecture.data`. It takes about
20 CPU minutes, or 50 on four sites, and resumes if it is interrupted. Runs that are already recorded are skipped, and
several processes may add to one record. Seed 10 is for tuning, and seeds 0 to 2 are for comparing the variants.
"""

from __future__ import annotations

import itertools
import json
import os
import shutil
import subprocess
import sys
from dataclasses import asdict, dataclass, fields
from pathlib import Path
from typing import Any

import pandas as pd
from filelock import FileLock

from benchmarks.architecture.variants import ONE_SITE, SITES, VARIANTS, model_config, planned_bytes
from benchmarks.fleet import ROOT, answer, command_line, say, table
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
STEPS = 2000
BATCH = 24
LENGTH = 128
EVAL_SEQUENCES = 2048
RATE_FACTOR = 1.5
"""Chosen by judgement, for all variants: shorter runs of a smaller model did better above the rate from `init`."""
SYNC = {"strategy": "diloco", "every": 30}
"""The sync of the recorded runs on several clusters. `init` no longer chooses it where tokens are dispatched."""
_PINNED = {"placement.policy": "even", "experts.exchange": "tokens", "experts.dispatch_quantization": "int8"}
_REPLICATED = {"placement.policy": "replicated", "experts.exchange": "local"}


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


KEYS = [field.name for field in fields(Run)]


def run_command(*words: object) -> Any:
    """Run a command of the package, and return what it prints with `--json`."""
    command = [sys.executable, "-m", "moe_fragment.cli", *map(str, words), "--json"]
    return json.loads(subprocess.check_output(command))


def write_recipe(run: Run, data: Path, out: Path) -> tuple[Path, dict[str, Any]]:
    """Let `init` write a run's recipe. Return its path and the summary of `init`."""
    directory = out / "recipes" / run.name
    shutil.rmtree(directory, ignore_errors=True)
    hardware = ["--cluster=cpu"] * (1 if run.fleet == ONE_PROCESS else SITES)
    settings = {
        "out": out,
        "model.architecture": "moe_fragment",
        "model.config": json.dumps(model_config(run.variant)),
        "model.seed": run.seed,
        "data.seed": run.seed,
        "data.sequence_length": LENGTH,
        "data.eval_sequences": EVAL_SEQUENCES,
        "train.steps": STEPS,
        "train.global_batch_size": BATCH,
        "train.eval_every": 0,
        "train.sample_tokens": 0,
    }
    if run.fleet != ONE_PROCESS:
        settings["sync"] = json.dumps(SYNC)
        settings |= _PINNED if planned_bytes(run.variant) else _REPLICATED
    overrides = [f"{name}={value}" for name, value in settings.items()]
    summary = run_command("init", directory, "--data", data, *hardware, *overrides)
    return Path(summary["recipe"]), summary


def measure(run: Run, data: Path, out: Path) -> dict[str, Any]:
    """Train one run, and return its row."""
    path, summary = write_recipe(run, data, out)
    recipe = Recipe.load(path)
    learning_rate = float(f"{run.rate_factor * recipe.train.learning_rate:.3g}")
    before = os.times()
    run_command("launch", path, f"train.learning_rate={learning_rate}")
    after = os.times()
    result = RunLog(recipe.run_directory).summary()
    sent = result["wan_bytes"]
    return asdict(run) | {
        "learning_rate": learning_rate,
        "sync": recipe.sync.strategy,
        "sync_every": recipe.sync.every,
        "parameters": summary["parameters"],
        "active_parameters": summary["active_parameters"],
        "tokens": result["tokens"],
        "loss": result["eval_loss"],
        "planned_bytes_per_token": planned_bytes(run.variant),
        "bytes_per_token": (sent["dispatch"] + sent["combine"]) / result["tokens"],
        "cpu_s": round(sum(after[2:4]) - sum(before[2:4])),
    }


def is_recorded(path: Path, run: Run) -> bool:
    """Return whether the file `path` has a row for `run`."""
    return path.exists() and asdict(run) in pd.read_csv(path)[KEYS].to_dict("records")


def record(path: Path, row: dict[str, Any], lock: Path) -> None:
    """Add a row to the file `path`."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with FileLock(lock):
        rows = pd.concat([*([pd.read_csv(path)] if path.exists() else []), pd.DataFrame([row])])
        unfinished = path.with_suffix(".tmp")
        rows.drop_duplicates(KEYS, keep="last").sort_values(KEYS).to_csv(
            unfinished, index=False, float_format="%.6g"
        )
        unfinished.replace(path)


def differences(rows: pd.DataFrame) -> str:
    """Tabulate each model's loss minus those of the alternatives, paired by seed."""
    losses = {name: runs["loss"] for name, runs in compared_runs(rows).items()}
    references = [name for name in (DENSE, ONE_SITE, EVERY) if name in losses]
    cells = []
    for name in (result.name for result in architecture_results(rows) if result.name != DENSE):
        row = {"model": name}
        for reference in references:
            paired = (losses[name] - losses[reference]).dropna()
            row[reference] = f"{Estimate.of(paired):+.3f}" if len(paired) and name != reference else ""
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
    parser.add_argument("--rate-factors", nargs="+", type=float, default=[RATE_FACTOR])
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument("--out", type=Path, default=Path("runs/architecture"), help="where the runs are kept")
    parser.add_argument("--record", type=Path, default=RECORDED, help="the CSV file of the results")
    options = parser.parse_args(argv)
    if options.variants and options.data is None:
        parser.error("--data: required to train; write it with `python -m benchmarks.architecture.data`")
    if not options.variants and not options.record.exists():
        parser.error(f"{options.record} does not exist; name the runs to train with --variants")
    for seed, variant, factor in itertools.product(options.seeds, options.variants, options.rate_factors):
        run = Run(variant=variant, fleet=options.fleet, rate_factor=factor, seed=seed)
        if not is_recorded(options.record, run):
            row = measure(run, options.data, options.out.resolve())
            record(options.record, row, options.out / "record.lock")
            say(f"{run.name}: loss {row['loss']:.4f}")
    rows = pd.read_csv(options.record)
    answer("study", {"rows": rows.to_dict("records")}, render(rows), as_json=options.json)


if __name__ == "__main__":
    main()
