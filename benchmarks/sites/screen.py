"""Screen sync methods by the quality of the model that they train on several simulated sites.

Runs every combination of the arguments that is not recorded yet, and prints the recorded results. A run of 100 steps
takes about 2.5 CPU minutes at batch size 32. Several processes may add to one file at the same time.

Choose learning rates on the validation split. Then compare the methods on the test split, with other seeds.
"""

from __future__ import annotations

import itertools
import tempfile
import time
from dataclasses import asdict, dataclass, fields
from pathlib import Path
from typing import Any

import pandas as pd
import torch
from filelock import FileLock

from benchmarks.fleet import ROOT, answer, command_line, say, table
from benchmarks.sites.intents import SCORED_EXAMPLES, IntentModel, IntentTask
from benchmarks.sites.methods import EXACT, METHODS
from benchmarks.sites.simulation import Simulation
from moe_fragment.observe.task_results import Estimate
from moe_fragment.settings.train import TrainConfig

RECORDED = ROOT / "notebooks" / "recorded" / "sites" / "screening.csv"
WARMUP_STEPS = 3
COLUMNS = {
    "split": "{split}",
    "steps": "{steps}",
    "batch": "{batch}",
    "method": "{method}",
    "sites": "{sites}",
    "learning rate": "{learning_rate:g}",
    "seeds": "{seeds}",
    "loss": "{loss:.3f}",
    "change, %": "{loss_change}",
    "accuracy, %": "{accuracy:.1f}",
    "change, points": "{accuracy_change}",
}
LEGEND = (
    "  change  against exact training at its best learning rate, paired by seed: the mean with a 95 % interval,\n"
    "          or the values of fewer than three seeds\n\n"
    f"methods:\n{chr(10).join(f'  {name}: {method}' for name, method in METHODS.items())}"
)


@dataclass(frozen=True, kw_only=True)
class Run:
    """The settings that identify a row of the recorded file."""

    split: str
    steps: int
    batch: int
    method: str
    sites: int
    learning_rate: float
    seed: int


KEYS = [field.name for field in fields(Run)]


def measure(model: IntentModel, run: Run) -> dict[str, Any]:
    """Train and score one run, and return its row."""
    began_s = time.process_time()
    config = TrainConfig(
        steps=run.steps,
        global_batch_size=run.batch,
        learning_rate=run.learning_rate,
        warmup_steps=WARMUP_STEPS,
        weight_decay=0,
    )
    task = IntentTask(model, seed=run.seed, steps=run.steps, batch=run.batch, sites=run.sites)
    simulation = Simulation(task, METHODS[run.method], config, run.sites)
    for _ in simulation.train():
        pass
    score = model.score(simulation.weights, run.split)
    return asdict(run) | score._asdict() | {"cpu_s": round(time.process_time() - began_s)}


def read_runs(path: Path) -> set[Run]:
    """Return the runs that the file `path` holds."""
    return {Run(**row) for row in pd.read_csv(path)[KEYS].to_dict("records")} if path.exists() else set()


def record(path: Path, row: dict[str, Any]) -> None:
    """Add a row to the file `path`, in place of any earlier one with the same settings."""
    lock = Path(tempfile.gettempdir(), f"{path.name}.lock")
    with FileLock(lock):
        rows = pd.DataFrame([row])
        if path.exists():
            rows = pd.concat([pd.read_csv(path), rows]).drop_duplicates(KEYS, keep="last")
        unfinished = path.with_suffix(".tmp")
        rows.sort_values(KEYS).to_csv(unfinished, index=False, float_format="%.5g")
        unfinished.replace(path)


def summarize(rows: pd.DataFrame) -> list[dict[str, Any]]:
    """Return the mean over seeds of each setting, and its difference from the best exact setting."""
    summaries = []
    for _, study in rows.groupby(["split", "steps", "batch"]):
        exact = study[study["method"] == EXACT]
        if len(exact):
            exact = exact[exact["learning_rate"] == exact.groupby("learning_rate")["loss"].mean().idxmin()]
        exact = exact.set_index("seed")
        for _, setting in study.groupby(["method", "sites", "learning_rate"]):
            by_seed = setting.set_index("seed")
            summaries.append(
                setting[KEYS[:-1]].to_dict("records")[0]
                | {
                    "seeds": len(setting),
                    "loss": float(setting["loss"].mean()),
                    "accuracy": 100 * float(setting["accuracy"].mean()),
                    "loss_change": _describe(100 * (by_seed["loss"] / exact["loss"] - 1)),
                    "accuracy_change": _describe(100 * (by_seed["accuracy"] - exact["accuracy"])),
                }
            )
    return summaries


def _describe(changes: pd.Series) -> str:
    """Format the changes of the seeds that have a partner."""
    return f"{Estimate.of(changes.dropna()):+.1f}" if changes.notna().any() else ""


def main(argv: list[str] | None = None) -> None:
    parser = command_line("screen", __doc__, LEGEND)
    parser.add_argument("source", type=Path, help="the folder `banking_data` of the published data set")
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=[], metavar="METHOD")
    parser.add_argument("--sites", nargs="+", type=int, default=[2, 4, 8])
    parser.add_argument("--learning-rates", nargs="+", type=float, default=[3e-3])
    parser.add_argument("--seeds", nargs="+", type=int, default=[10])
    parser.add_argument("--batch", type=int, default=32, help="the global batch size")
    parser.add_argument("--steps", type=int, default=100)
    parser.add_argument("--split", choices=SCORED_EXAMPLES, default="validation")
    parser.add_argument("--record", type=Path, default=RECORDED, help="the CSV file of the results")
    options = parser.parse_args(argv)
    if not 1 <= min(options.sites) <= max(options.sites) <= options.batch:
        parser.error(f"--sites: expected 1 to {options.batch}, so that each site has an example")
    if not options.methods and not options.record.exists():
        parser.error(f"{options.record} does not exist; name the methods to run with --methods")
    torch.set_num_threads(1)
    model = None
    combinations = itertools.product(options.seeds, options.methods, options.sites, options.learning_rates)
    for seed, method, sites, rate in combinations:
        run = Run(
            split=options.split,
            steps=options.steps,
            batch=options.batch,
            method=method,
            sites=1 if method == EXACT else sites,  # The exact sum does not depend on the number of sites.
            learning_rate=rate,
            seed=seed,
        )
        if run not in read_runs(options.record):
            model = model or IntentModel(options.source)
            row = measure(model, run)
            record(options.record, row)
            say(f"{run}: loss {row['loss']:.4f}, accuracy {row['accuracy']:.1%}")
    summaries = summarize(pd.read_csv(options.record))
    answer("screen", {"rows": summaries}, table(COLUMNS, summaries), as_json=options.json)


if __name__ == "__main__":
    main()
