"""Measure what shortcut experts cost, as the extra steps that reach the loss of a model without a shortcut.

One process trains the quality study's `few-half` model. A seed fixes the batches and the initial weights, which do not
depend on the shortcut. The learning rate is constant until a cool-down, so the shorter runs branch from the longest.

The model without a shortcut also trains for 80 % of each length. Its two losses give the rate at which loss is
exchanged for steps. A seed and a shortcut take 30 to 60 CPU minutes. Recorded runs are skipped, and several
processes may add to one record.
"""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

import pandas as pd
import torch
from filelock import FileLock

from benchmarks.architecture.recipes import write_recipe
from benchmarks.architecture.simulation import Site, held_out_loss
from benchmarks.architecture.variants import DESIGNS
from benchmarks.fleet import ROOT, answer, command_line, say, table
from benchmarks.records import Record
from moe_fragment.data.mixture import ClusterData
from moe_fragment.observe.task_results import Estimate
from moe_fragment.optim.lr_schedule import learning_rate
from moe_fragment.settings.recipe import Recipe
from moe_fragment.settings.train import TrainConfig
from moe_fragment.train.model_builder import build_model

RECORDED = ROOT / "docs" / "data" / "shortcut.csv"
DESIGN = DESIGNS["few-half"]
LENGTHS = (750, 3000)
"""The steps of the compared runs. The longer reads the text once."""
_SHORTER = 0.8
_LEARNING_RATE = 0.0088
"""The rate of the quality study."""
_WARMUP_STEPS = 75
COLUMNS = {
    "steps": "{steps:,}",
    "shortcut": "{shortcut}",
    "held-out loss": "{loss:.4f}",
    "above no shortcut": "{gap:+.4f}",
    "extra steps, %": "{extra:+.1f}",
}


def recipe_of(seed: int, shortcut: int, data: Path, out: Path) -> Recipe:
    """Return the recipe of the longest run. `init` writes one per seed."""
    directory = out / f"seed-{seed}"
    settings = {
        "model.config": DESIGN.config,
        "model.activation_checkpointing": False,
        "train.steps": max(LENGTHS),
        "train.schedule": "wsd",
        "train.learning_rate": _LEARNING_RATE,
        "train.warmup_steps": _WARMUP_STEPS,
    }
    with FileLock(out / "init.lock"):
        if not (directory / "recipe.yaml").exists():
            write_recipe(directory, data, clusters=1, seed=seed, settings=settings)
    recipe = Recipe.load(directory / "recipe.yaml")
    config = recipe.model.config | replace(DESIGN, shortcut=shortcut).config
    return recipe.model_copy(update={"model": recipe.model.model_copy(update={"config": config})})


def train_branches(recipe: Recipe, lengths: Sequence[int]) -> Iterator[tuple[int, float]]:
    """Yield each of the ascending `lengths` with the held-out loss of a run that has this many steps."""
    data = ClusterData(recipe.data, recipe.fleet().names, 0)
    longest = recipe.train.model_copy(update={"steps": lengths[-1]})
    trunk = Site(build_model(recipe.model, data.tokenizer).train(), longest)
    done = 0
    for steps in lengths:
        train = recipe.train.model_copy(update={"steps": steps})
        shared = _shared_steps(train, longest)
        _train(trunk, data, range(done, shared))
        done = shared
        branch = trunk.branch(train)
        _train(branch, data, range(shared, steps))
        yield steps, held_out_loss(branch.model, data)


def _shared_steps(first: TrainConfig, second: TrainConfig) -> int:
    """Return the number of leading steps in which two schedules have the same learning rate."""
    differing = (
        step for step in range(first.steps) if learning_rate(first, step) != learning_rate(second, step)
    )
    return next(differing, first.steps)


def _train(site: Site, data: ClusterData, steps: range) -> None:
    count = site.train.global_batch_size
    for step in steps:
        site.backward(data.collate(data.sequences(step * count, count)))
        site.update(step)


def compare(rows: pd.DataFrame) -> list[dict[str, object]]:
    """Return the cost of each shortcut at each length, over the seeds that also have the runs without one."""
    losses = rows.pivot(index="seed", columns=["shortcut", "steps"], values="loss")
    results: list[dict[str, object]] = []
    for steps, shortcut in itertools.product(LENGTHS, sorted(set(rows["shortcut"]) - {0})):
        names = [(0, round(_SHORTER * steps)), (0, steps), (shortcut, steps)]
        paired = losses.reindex(columns=names).dropna()
        if paired.empty:
            continue
        shorter, plain, loss = (paired[name] for name in names)
        loss_per_log_step = (shorter - plain).mean() / -math.log(_SHORTER)
        extra = [100 * math.expm1(gap / loss_per_log_step) for gap in loss - plain]
        results.append(
            {
                "steps": steps,
                "shortcut": shortcut,
                "loss": loss.mean(),
                "gap": Estimate.of(loss - plain),
                "extra": Estimate.of(extra),
            }
        )
    return results


def main(argv: list[str] | None = None) -> None:
    parser = command_line("shortcut", __doc__)
    parser.add_argument("--data", type=Path, help="the folder of text; without it, only print the record")
    parser.add_argument("--shortcuts", nargs="+", type=int, default=[0, 2, 4], metavar="LAYERS")
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument("--out", type=Path, default=Path("runs/shortcut"), help="where the recipes are kept")
    parser.add_argument("--record", type=Path, default=RECORDED, help="the CSV file of the results")
    options = parser.parse_args(argv)
    if options.data is None and not options.record.exists():
        parser.error("--data: required to train; write it with `python -m benchmarks.architecture.data`")
    torch.set_num_threads(1)
    record = Record(path=options.record, keys=["seed", "shortcut", "steps"], lock=options.out / "record.lock")
    for seed, shortcut in itertools.product(options.seeds if options.data else (), options.shortcuts):
        run = {"seed": seed, "shortcut": shortcut}
        if record.contains(run | {"steps": max(LENGTHS)}):
            continue
        shorter = [round(_SHORTER * steps) for steps in LENGTHS if shortcut == 0]
        recipe = recipe_of(seed, shortcut, options.data, options.out.resolve())
        start_s = time.process_time()
        for steps, loss in train_branches(recipe, sorted([*LENGTHS, *shorter])):
            record.add([run | {"steps": steps, "loss": loss, "cpu_s": round(time.process_time() - start_s)}])
            say(f"seed {seed}, shortcut {shortcut}, {steps} steps: loss {loss:.4f}")
    rows = record.read()
    answer("shortcut", {"rows": rows.to_dict("records")}, table(COLUMNS, compare(rows)), as_json=options.json)


if __name__ == "__main__":
    main()
