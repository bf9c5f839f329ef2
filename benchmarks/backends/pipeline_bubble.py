"""Compare the measured pipeline bubble with (p - 1) / (m + p - 1), for p stages and m micro-batches.

One cluster runs a small model with one rank per stage. Each stage sleeps for a fixed time in forward and twice as long
in backward, so stages take equal time even on a busy machine; real compute adds a few percent. Figures are medians over
all steps but the first.
"""

from __future__ import annotations

import functools
import statistics
import time
from typing import Any

from benchmarks import fleet
from benchmarks.fleet import Rank, Wiring, say
from benchmarks.train.throughput import Case, batches_of, build_fragmented

FORWARD_S = 0.25


def slow_down(stage: Any, forward_s: float) -> None:
    """Let a pipeline's stage sleep in every forward, and twice as long in every backward."""
    import torch

    class Slow(torch.autograd.Function):
        @staticmethod
        def forward(ctx: Any, hidden: torch.Tensor) -> torch.Tensor:
            time.sleep(forward_s)
            return hidden.view_as(hidden)

        @staticmethod
        def backward(ctx: Any, gradient: torch.Tensor) -> torch.Tensor:
            time.sleep(2 * forward_s)
            return gradient

    run = stage.forward
    stage.forward = lambda inputs: Slow.apply(run(inputs))


def build(rank: Rank, case: Case, micro_batches: int) -> None:
    """Build a pipeline with one stage per rank and a fixed compute time per stage."""
    one_each = [2, *[1] * (case.ranks - 2), 3]  # one decoder layer per stage
    build_fragmented(rank, case, stages=case.ranks, micro_batches=micro_batches, partition=one_each)
    slow_down(rank.keep["stepper"].engine.deepspeed.module, FORWARD_S)


def bubbles(rank: Rank, case: Case, micro_batches: int, steps: int) -> list[float]:
    """Return the bubble fraction that the run's metrics report for each step but the first."""
    from moe_fragment.runtime.monitoring.metrics import measure

    fractions = []
    for step in range(steps + 1):
        stepper = rank.keep["stepper"]
        report = stepper.step(step, batches_of(rank, case, step), learning_rate=1e-3)
        measured = measure(
            rank.fabric,
            stepper.statistics.drain(),
            report,
            [],
            rank.topology.names,
            stages=case.ranks,
            micro_batches=micro_batches,
        )
        fractions.append(measured.scalars["bubble"])
    return fractions[1:]


COLUMNS = {
    "stages": "{stages}",
    "micro-batches": "{micro_batches}",
    "measured": "{measured:.3f}",
    "(p - 1) / (m + p - 1)": "{expected:.3f}",
    "**ratio**": "**{ratio:.2f}**",
}


def main() -> None:
    """Run the benchmark from the command line."""
    from moe_fragment.planning.cost_model.throughput import bubble_fraction

    parser = fleet.command_line("bubble", __doc__)
    parser.add_argument(
        "--stages", nargs="+", type=int, default=[2, 4], help="pipeline depths (default: 2 4)"
    )
    parser.add_argument(
        "--micro-batches",
        nargs="+",
        type=int,
        default=[1, 2, 4, 8, 16],
        help="micro-batches per step (1 2 4 8 16)",
    )
    parser.add_argument("--steps", type=int, default=3, help="number of timed steps (default: 3)")
    options = parser.parse_args()
    rows: list[dict[str, Any]] = []
    for stages in options.stages:
        for micro_batches in options.micro_batches:
            case = Case(
                sizes=(stages,),
                stage=1,
                hidden=64,
                experts=4,
                top_k=2,
                layers=stages,
                sequence=16,
                sequences=16,
            )
            say(f"bubble: {stages} stages, {micro_batches} micro-batches")
            with fleet.start(Wiring(sizes=(stages,), stages=stages)) as (group,):
                group.run(functools.partial(build, micro_batches=micro_batches), case)
                fractions = group.run(bubbles, case, micro_batches, options.steps)[0]
            measured, expected = statistics.median(fractions), bubble_fraction(stages, micro_batches)
            row = {
                "stages": stages,
                "micro_batches": micro_batches,
                "measured": measured,
                "expected": expected,
            }
            rows.append(row | {"ratio": measured / expected})
    fleet.answer("bubble", {"rows": rows}, fleet.table(COLUMNS, rows), as_json=options.json)


if __name__ == "__main__":
    main()
