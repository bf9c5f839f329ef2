"""Screen optimizers and syncs for pre-training on four sites, which one process simulates.

A method is `exact`, `late`, or `diloco-H-RATE-MOMENTUM` with the outer learning rate and momentum. `iso` in place of
`diloco` equalizes the singular values of the mean update. A codec may follow, as in `diloco-10-1-0.5-int4`. `quantized`
is `exact` with the bit-identical Muon of a bf16 fleet.

A run takes a few CPU minutes. Runs that are already recorded are skipped, and several processes may add to one record.
"""

from __future__ import annotations

import itertools
import re
import time
from dataclasses import asdict, dataclass, fields
from pathlib import Path

import pandas as pd
import torch
from filelock import FileLock

from benchmarks.architecture.recipes import write_recipe
from benchmarks.architecture.simulation import Method, simulate
from benchmarks.architecture.variants import SITES
from benchmarks.fleet import ROOT, answer, command_line, say
from benchmarks.records import Record
from moe_fragment.observe.architecture_results import TUNING_SEED
from moe_fragment.planning.design.architecture import Design
from moe_fragment.settings.recipe import Recipe

RECORDED = ROOT / "docs" / "data" / "pretraining-screening.csv"
DESIGN = Design(hidden_size=64, num_layers=6, vocab_size=1024, expansion=2, sparse_step=3)
EXACT = "exact"
_LOCAL_STEPS = re.compile(r"(diloco|iso)-(\d+)-([\d.]+)-([\d.]+)(?:-(\w+))?")


@dataclass(frozen=True, kw_only=True)
class Run:
    """The settings that identify a row of the record."""

    optimizer: str
    method: str
    rate_factor: float
    """The learning rate, relative to the one that `init` chooses."""
    seed: int


def parse_method(name: str) -> Method:
    """Return the method with this name."""
    if name in (EXACT, "late", "quantized"):
        return Method(is_late=name == "late", quantizes=name == "quantized")
    if (match := _LOCAL_STEPS.fullmatch(name)) is None:
        raise ValueError(f"expected exact, late, quantized, or a name such as diloco-30-0.7-0.9, got {name}")
    kind, every, rate, momentum, codec = match.groups()
    return Method(
        every=int(every),
        outer_rate=float(rate),
        outer_momentum=float(momentum),
        equalizes=kind == "iso",
        codec=codec,
    )


def recipe_of(run: Run, data: Path, out: Path) -> Recipe:
    """Return a run's recipe. `init` writes one per seed."""
    directory = out / f"seed-{run.seed}"
    path = directory / "recipe.yaml"
    with FileLock(out / "init.lock"):
        if not path.exists():
            settings = {"model.config": DESIGN.config}
            write_recipe(directory, data, clusters=1, seed=run.seed, settings=settings)
    recipe = Recipe.load(path)
    changes = {"optimizer": run.optimizer, "learning_rate": run.rate_factor * recipe.train.learning_rate}
    return recipe.model_copy(update={"train": recipe.train.model_copy(update=changes)})


def render(rows: pd.DataFrame) -> str:
    """Tabulate the held-out losses by learning rate."""
    losses = rows.pivot(index=["seed", "optimizer", "method"], columns="rate_factor", values="loss")
    return str(losses.to_string(na_rep="", float_format="%.3f"))


def main(argv: list[str] | None = None) -> None:
    parser = command_line("screening", __doc__)
    parser.add_argument("--data", type=Path, help="the folder of text")
    parser.add_argument("--methods", nargs="+", default=[], metavar="METHOD")
    parser.add_argument("--optimizers", nargs="+", choices=["adamw", "muon"], default=["muon"])
    parser.add_argument("--rate-factors", nargs="+", type=float, default=[1.0])
    parser.add_argument("--seeds", nargs="+", type=int, default=[TUNING_SEED])
    parser.add_argument("--out", type=Path, default=Path("runs/screening"), help="where the recipes are kept")
    parser.add_argument("--record", type=Path, default=RECORDED, help="the CSV file of the results")
    options = parser.parse_args(argv)
    if options.methods and options.data is None:
        parser.error("--data: required to train; write it with `python -m benchmarks.architecture.data`")
    if not options.methods and not options.record.exists():
        parser.error(f"{options.record} does not exist; name the runs to train with --methods")
    try:
        methods = {name: parse_method(name) for name in options.methods}
    except ValueError as error:
        parser.error(f"--methods: {error}")
    torch.set_num_threads(1)
    keys = [field.name for field in fields(Run)]
    record = Record(path=options.record, keys=keys, lock=options.out / "record.lock")
    for seed, method, optimizer, factor in itertools.product(
        options.seeds, methods, options.optimizers, options.rate_factors
    ):
        run = Run(optimizer=optimizer, method=method, rate_factor=factor, seed=seed)
        if record.contains(asdict(run)):
            continue
        recipe = recipe_of(run, options.data, options.out.resolve())
        start_s = time.process_time()
        loss = simulate(recipe, methods[method], SITES)
        cpu_s = round(time.process_time() - start_s)
        record.add(
            [asdict(run) | {"learning_rate": recipe.train.learning_rate, "loss": loss, "cpu_s": cpu_s}]
        )
        say(f"{run}: loss {loss:.4f}")
    rows = record.read()
    answer("screening", {"rows": rows.to_dict("records")}, render(rows), as_json=options.json)


if __name__ == "__main__":
    main()
