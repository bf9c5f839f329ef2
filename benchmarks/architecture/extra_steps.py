"""Measure what hiding or shrinking the token traffic costs, as the extra steps that reach the plain model's loss.

variants:
  plain                   the quality study's `few-half` model
  shortcut-2, shortcut-4  its routed experts bypass that many layers
  int4                    all its tokens and their gradients are rounded to rotated int4, in both directions
  quarter-width           its latent is half as wide, which saves about as many bytes

One process trains each. A seed fixes the batches, and the initial weights of all but `quarter-width`. The learning rate
is constant until a cool-down, so the shorter runs branch from the longest. `plain` also trains for 80 % of each length,
which gives the rate at which loss is exchanged for steps.

A seed of a variant takes 40 to 50 CPU minutes. Recorded runs are skipped, and several processes may add to one record.
"""

from __future__ import annotations

import atexit
import itertools
import math
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pandas as pd
import torch
from filelock import FileLock

from benchmarks.architecture.recipes import write_recipe
from benchmarks.architecture.simulation import Site, held_out_loss
from benchmarks.architecture.variants import DESIGNS
from benchmarks.fleet import ROOT, answer, command_line, say, table
from benchmarks.records import Record
from moe_fragment.codecs import VectorLayout
from moe_fragment.compilation.compiler import Compiler
from moe_fragment.compilation.region import set_runner
from moe_fragment.data.mixture import ClusterData
from moe_fragment.models.moe_layers import expert_layers
from moe_fragment.observe.task_results import Estimate
from moe_fragment.optim.lr_schedule import learning_rate
from moe_fragment.settings.dispatch_quantization import DISPATCH_FORMATS
from moe_fragment.settings.recipe import Recipe
from moe_fragment.settings.train import TrainConfig
from moe_fragment.train.model_builder import build_model

RECORDED = ROOT / "docs" / "data" / "extra-steps.csv"
PLAIN = "plain"
INT4 = "int4"
DESIGN = DESIGNS["few-half"]
VARIANTS = {
    PLAIN: DESIGN,
    "shortcut-2": replace(DESIGN, shortcut=2),
    "shortcut-4": replace(DESIGN, shortcut=4),
    INT4: DESIGN,
    "quarter-width": DESIGNS["few-quarter"],
}
LENGTHS = (500, 2000)
"""The steps of the compared runs."""
_SHORTER = 0.8
_LEARNING_RATE = 0.0088
"""The rate of the quality study."""
_WARMUP_STEPS = 75
COLUMNS = {
    "steps": "{steps:,}",
    "variant": "{variant}",
    "held-out loss": "{loss:.4f}",
    "above plain": "{gap:+.4f}",
    "extra steps, %": "{extra:+.1f}",
}


def recipe_of(seed: int, variant: str, data: Path, out: Path) -> Recipe:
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
    config = recipe.model.config | VARIANTS[variant].config
    return recipe.model_copy(update={"model": recipe.model.model_copy(update={"config": config})})


class _RoundToInt4(torch.autograd.Function):
    """Rounds vectors and their gradients as a 4-bit wire format would."""

    @staticmethod
    def forward(_ctx: Any, rows_TL: torch.Tensor) -> torch.Tensor:
        layout = VectorLayout(DISPATCH_FORMATS["int4_int8"].copied, rows_TL.shape[1], rows_TL.dtype)
        return layout.unpack(layout.start(rows_TL).wait(), rows_TL.device)[0]

    @staticmethod
    def backward(ctx: Any, *gradients_TL: torch.Tensor) -> torch.Tensor:
        return _RoundToInt4.forward(ctx, *gradients_TL)


def round_tokens_to_int4(model: Any) -> None:
    """Round what the routed experts receive and return. As on a fleet, evaluation stays exact."""

    def before(experts: torch.nn.Module, inputs: tuple[torch.Tensor, ...]) -> tuple[torch.Tensor, ...]:
        return (_RoundToInt4.apply(inputs[0]), *inputs[1:]) if experts.training else inputs

    def after(experts: torch.nn.Module, _inputs: Any, output_TL: torch.Tensor) -> Any:
        return _RoundToInt4.apply(output_TL) if experts.training else output_TL

    for layer in expert_layers(model):
        layer.module.register_forward_pre_hook(before)
        layer.module.register_forward_hook(after)


def train_branches(
    recipe: Recipe, lengths: Sequence[int], *, rounds_tokens: bool = False
) -> Iterator[tuple[int, float]]:
    """Yield each of the ascending `lengths` with the held-out loss of a run that has this many steps."""
    data = ClusterData(recipe.data, recipe.fleet().names, 0)
    longest = recipe.train.model_copy(update={"steps": lengths[-1]})
    trunk = Site(build_model(recipe.model, data.tokenizer).train(), longest)
    if rounds_tokens:
        round_tokens_to_int4(trunk.model)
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
    """Return the cost of each variant at each length, over the seeds that also have the plain runs."""
    losses = rows.pivot(index="seed", columns=["variant", "steps"], values="loss")
    results: list[dict[str, object]] = []
    for steps, variant in itertools.product(LENGTHS, sorted(set(rows["variant"]) - {PLAIN})):
        names = [(PLAIN, round(_SHORTER * steps)), (PLAIN, steps), (variant, steps)]
        paired = losses.reindex(columns=names).dropna()
        if paired.empty:
            continue
        shorter, plain, loss = (paired[name] for name in names)
        loss_per_log_step = (shorter - plain).mean() / -math.log(_SHORTER)
        extra = [100 * math.expm1(gap / loss_per_log_step) for gap in loss - plain]
        results.append(
            {
                "steps": steps,
                "variant": variant,
                "loss": loss.mean(),
                "gap": Estimate.of(loss - plain),
                "extra": Estimate.of(extra),
            }
        )
    return results


def main(argv: list[str] | None = None) -> None:
    parser = command_line("extra_steps", __doc__)
    parser.add_argument("--data", type=Path, help="the folder of text; without it, only print the record")
    parser.add_argument("--variants", nargs="+", choices=VARIANTS, default=[*VARIANTS], metavar="VARIANT")
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument(
        "--out", type=Path, default=Path("runs/extra-steps"), help="where the recipes are kept"
    )
    parser.add_argument("--record", type=Path, default=RECORDED, help="the CSV file of the results")
    options = parser.parse_args(argv)
    if options.data is None and not options.record.exists():
        parser.error("--data: required to train; write it with `python -m benchmarks.architecture.data`")
    torch.set_num_threads(1)
    set_runner(Compiler())
    atexit.register(set_runner, None)
    record = Record(path=options.record, keys=["seed", "variant", "steps"], lock=options.out / "record.lock")
    for seed, variant in itertools.product(options.seeds if options.data else (), options.variants):
        run = {"seed": seed, "variant": variant}
        if record.contains(run | {"steps": max(LENGTHS)}):
            continue
        shorter = [round(_SHORTER * steps) for steps in LENGTHS if variant == PLAIN]
        recipe = recipe_of(seed, variant, options.data, options.out.resolve())
        start_s = time.process_time()
        for steps, loss in train_branches(
            recipe, sorted([*LENGTHS, *shorter]), rounds_tokens=variant == INT4
        ):
            record.add([run | {"steps": steps, "loss": loss, "cpu_s": round(time.process_time() - start_s)}])
            say(f"seed {seed}, {variant}, {steps} steps: loss {loss:.4f}")
    rows = record.read()
    answer(
        "extra_steps", {"rows": rows.to_dict("records")}, table(COLUMNS, compare(rows)), as_json=options.json
    )


if __name__ == "__main__":
    main()
