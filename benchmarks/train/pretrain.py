"""Tokens per CPU second of a pre-training recipe, eager and compiled, against three compiled peers.

The recipe needs one CPU cluster with one process. All sides start from the same weights, and train on the same batches
in fp32 with the recipe's optimizer. Each side has its own process with one thread, and the sides take turns.

This package runs its whole trainer. The peers' models run in a plain loop, without load balancing or logging.
The exit status is 1 if a side's loss does not fall, or differs from the eager side's.
"""

from __future__ import annotations

import statistics
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch

from benchmarks import fleet
from benchmarks.train.operator_clock import ATTENTION, MATMUL, OperatorClock
from benchmarks.train.sides import PRETRAINING_PEERS, missing_package, peer_module
from moe_fragment import Recipe
from moe_fragment.launch.processes import free_port

EAGER = "eager"
COMPILED = "compiled"
WARMUP_STEPS = 2
LOSS_TOLERANCE = 0.01
"""The relative difference between two sides' losses that the peers' lack of load balancing may cause."""
_TIMEOUT_S = 3600.0
COLUMNS = {
    "side": "{side}",
    "tokens per CPU second": "{rate:,.0f}",
    "against eager": "{speed:.2f} ({slowest:.2f} to {fastest:.2f})",
    "outside matmuls": "{outside:.1%}",
    "attention": "{attention:.1%}",
    "bound": "{bound:.2f}",
    "first loss": "{first_loss:.4f}",
    "last loss": "{last_loss:.4f}",
}
LEGEND = """\
  against eager    the median and range of the speed ratios of the turns
  outside matmuls  the share of CPU time outside dense, batched and grouped matmuls; it includes attention
  attention        the share of CPU time in the fused attention kernels
  bound            the speed against eager if this side spent time only in its matmuls and attention"""


class Timing(NamedTuple):
    """The CPU times and the loss of one step."""

    total_s: float
    matmul_s: float
    attention_s: float
    loss: float


def prepare_recipe(rank: fleet.Rank, recipe: Recipe, initial_model: Path) -> None:
    """Build this package's trainer, and save the model's configuration and weights for the peers."""
    from benchmarks.train.recipe_loop import RecipeLoop

    loop = RecipeLoop(recipe, 0, free_port())
    torch.save((loop.model.config.to_dict(), loop.model.state_dict()), initial_model)
    rank.keep.update(step=loop.step, clock=OperatorClock())


def prepare_peer(rank: fleet.Rank, recipe: Recipe, initial_model: Path, name: str) -> None:
    """Build a peer's model and its training loop."""
    import torch._inductor.config

    from benchmarks.train.peer_loop import PeerLoop
    from moe_fragment.models.configuration import FragmentMoeConfig

    torch._inductor.config.compile_threads = 1
    fields, state = torch.load(initial_model)
    peer = peer_module(name).build_peer(FragmentMoeConfig.from_dict(fields), state, is_compiled=True)
    loop = PeerLoop(recipe, peer, is_compiled=True)
    rank.keep.update(step=loop.step, clock=OperatorClock())


def time_step(rank: fleet.Rank) -> tuple[float, ...]:
    """Run one step, and return the fields of its `Timing`."""
    seconds = rank.keep["clock"].seconds
    seconds.clear()
    started_s = time.process_time()
    loss = rank.keep["step"]()
    return time.process_time() - started_s, seconds[MATMUL], seconds[ATTENTION], loss


def run_sides(recipes: Mapping[str, Recipe], directory: Path, steps: int) -> dict[str, list[Timing]]:
    """Train all sides in turns, and return the timing of each step. The first side must not be a peer."""
    initial_model = directory / "initial.pt"
    timings: dict[str, list[Timing]] = {side: [] for side in recipes}
    with fleet.start(*(fleet.Wiring(sizes=(1,), fabric=False) for _ in recipes)) as groups:
        sides = list(zip(recipes, groups, strict=True))
        for side, group in sides:
            if side in PRETRAINING_PEERS:
                group.run(prepare_peer, recipes[side], initial_model, side)
            else:
                group.run(prepare_recipe, recipes[side], initial_model)
        for step in range(steps):
            for side, group in reversed(sides) if step % 2 else sides:
                timing = Timing(*group.run(time_step, timeout_s=_TIMEOUT_S)[0])
                timings[side].append(timing)
                fleet.say(f"step {step + 1}, {side}: {timing.total_s:.2f} CPU s, loss {timing.loss:.4f}")
    return timings


def summarize(steps: Sequence[Timing], eager_steps: Sequence[Timing], tokens: int) -> dict[str, Any]:
    """Return a side's row of the table. `tokens` is the size of a step."""
    timed = steps[WARMUP_STEPS:]
    pairs = zip(timed, eager_steps[WARMUP_STEPS:], strict=True)
    speeds = [eager.total_s / step.total_s for step, eager in pairs]
    total_s = sum(step.total_s for step in timed)
    matmul = sum(step.matmul_s for step in timed) / total_s
    attention = sum(step.attention_s for step in timed) / total_s
    return {
        "rate": tokens / statistics.median(step.total_s for step in timed),
        "speed": statistics.median(speeds),
        "slowest": min(speeds),
        "fastest": max(speeds),
        "outside": 1 - matmul,
        "attention": attention,
        "bound": statistics.median(speeds) / (matmul + attention),
        "first_loss": steps[0].loss,
        "last_loss": steps[-1].loss,
    }


def trains_alike(row: Mapping[str, Any], eager: Mapping[str, Any]) -> bool:
    """Return whether a side's loss has fallen, and has ended where the eager side's did."""
    is_close = abs(row["last_loss"] / eager["last_loss"] - 1) <= LOSS_TOLERANCE
    return is_close and row["last_loss"] < row["first_loss"]


def main() -> None:
    parser = fleet.command_line("pretrain", __doc__, LEGEND)
    parser.add_argument("recipe", help="a recipe that `init` wrote for a new model")
    parser.add_argument(
        "overrides", nargs="*", metavar="section.field=value", help="recipe fields to override"
    )
    parser.add_argument(
        "--peers", nargs="*", choices=PRETRAINING_PEERS, default=PRETRAINING_PEERS, help="default: all"
    )
    parser.add_argument("--turns", type=int, default=5, help="timed steps of each side")
    options = parser.parse_args()
    if missing := [name for name in options.peers if missing_package(name)]:
        parser.error(f"{missing[0]} is not installed; install it, or leave it out of --peers")
    steps = WARMUP_STEPS + options.turns
    with tempfile.TemporaryDirectory() as out:
        fixed = [f"out={out}", "train.eval_every=0", "train.sample_tokens=0", "train.checkpoint_every=0"]
        fixed += ["train.gradient_accumulation_steps=1", "model.activation_checkpointing=false"]
        fixed.append("data.domains.train.source=files")  # The peers read sequences by their index.
        fixed.append(f"train.warmup_steps={steps}")  # In a longer warm-up, the loss would hardly fall.
        recipes = {
            side: Recipe.load(
                options.recipe,
                [*options.overrides, *fixed, f"name={side}", f"model.compile={side == COMPILED}"],
            )
            for side in (EAGER, COMPILED, *options.peers)
        }
        timings = run_sides(recipes, Path(out), steps)
    tokens = recipes[EAGER].train.global_batch_size * recipes[EAGER].data.sequence_length
    rows = [{"side": side, **summarize(timings[side], timings[EAGER], tokens)} for side in timings]
    text = f"{fleet.table(COLUMNS, rows)}\n\nA step has {tokens:,} tokens."
    results = {"rows": rows, "steps": {side: [step._asdict() for step in timings[side]] for side in timings}}
    fleet.answer("pretrain", results, text, as_json=options.json)
    sys.exit(not all(trains_alike(row, rows[0]) for row in rows))


if __name__ == "__main__":
    main()
