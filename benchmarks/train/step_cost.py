"""What a training step costs besides its matmuls: the host's time, and the bytes that the other kernels move.

The rows train `init`'s 60B recipe, and its LoRA recipe for Qwen3-30B-A3B, on CPUs with three sequences of four tokens
per micro-batch. A rank holds as many experts as in the real layout. The peers are a tuned plain loop, whose blocks are
compiled whole, and transformers with peft.

Time is measured at the real depth and width 16 in fp32, where hardly any of it is arithmetic. It approximates the time
that the host needs to launch a GPU's work. A row and its peer take turns on one core. The time per step is a lower
bound, because at the real widths the optimizer and the sync divide their work into more pieces.

Bytes are counted in bf16, on a few layers of width 256, in all threads and in compiled graphs; see
`benchmarks/train/launch_counter.py`. They exclude collectives, and the copies between a GPU and its host. Two numbers
of micro-batches separate the bytes of a micro-batch from those that a step adds.
"""

from __future__ import annotations

import os
import statistics
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from fnmatch import fnmatch
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import psutil

from benchmarks import fleet
from benchmarks.gpu.meter import inner_micro_batches, marking
from benchmarks.train import sides, workloads
from benchmarks.train.step_cost_rows import BYTES, PEERS, ROWS, TIME, Recipes, Row, Scale
from benchmarks.workers import Workers
from moe_fragment import Recipe
from moe_fragment.planning.cost_model.host import micro_batch_host_s
from moe_fragment.planning.fleet import Site
from moe_fragment.train.preflight.planner_inputs import candidate_of, job_from_recipe

_TIMEOUT_S = 3600.0
PEER_S = {"60b": 0.02, "qwen": 0.2}
"""Each workload's peer's seconds per micro-batch, on the core on which the planner's host times were fitted."""
TIME_COLUMNS = {
    "row": "{row}",
    "s per micro-batch": "{micro_batch_s:.3f}",
    "against the peer": "{against_peer:.2f}",
    "planner": "{predicted_against_peer:.2f}",
    "s per step": "{step_s:.3f}",
    "other threads": "{other_threads_micro_batch_s:.3f} / {other_threads_step_s:.3f}",
}
BYTES_COLUMNS = {
    "row": "{row}",
    "bytes per micro-batch": "{micro_batch_bytes:.1f}",
    "bytes per step": "{step_bytes:.0f}",
    "experts' share": "{expert_share:.0%}",
}
LEGEND = """\
  row                    the workload, clusters x ranks, and the options
  s per micro-batch      the CPU time of a rank's training thread
  against the peer       that time, divided by the peer's in the same turns
  planner                the same ratio, as the planner predicts it
  s per step             the CPU time that a step takes in addition to its micro-batches
  other threads          the CPU seconds of the rank's other threads, per micro-batch / per step
  bytes per micro-batch  read and written outside matmuls and attention, per trained parameter on the rank
  bytes per step         the same, in addition to the step's micro-batches
  experts' share         the share of routed experts, or their adapters, in those parameters"""


class Cost(NamedTuple):
    """The cost of a micro-batch, and the cost of a step in addition to its micro-batches."""

    micro_batch: float
    step: float


class StepTime(NamedTuple):
    """A rank's CPU seconds per micro-batch, and those that a step adds to its micro-batches."""

    micro_batch_s: float
    step_s: float
    other_threads_micro_batch_s: float
    other_threads_step_s: float


class Traffic(NamedTuple):
    """The bytes that a rank has moved in one step, by source, and the parameters that it trains."""

    moved_bytes: Counter[str]
    parameters: int
    expert_parameters: int
    warnings: list[str]


def separate(totals: Sequence[float], micro_batches: Sequence[int]) -> Cost:
    """Split the `totals` of two steps that have these numbers of micro-batches."""
    micro_batch = (totals[1] - totals[0]) / (micro_batches[1] - micro_batches[0])
    return Cost(micro_batch, totals[0] - micro_batches[0] * micro_batch)


def count_parameters(model: Any) -> tuple[int, int]:
    """Return the number of trained parameters, and how many of them belong to routed experts."""
    sizes = {name: each.numel() for name, each in model.named_parameters() if each.requires_grad}
    return sum(sizes.values()), sum(size for name, size in sizes.items() if ".experts." in name)


def count_divided_parameters(recipe: Recipe) -> tuple[int, int]:
    """Return a rank's `count_parameters` for a new model whose experts are divided among all ranks."""
    from moe_fragment.train.model_builder import build_meta_model, configuration_of

    parameters, experts = count_parameters(build_meta_model(configuration_of(recipe), recipe.model.attention))
    own_experts = experts // recipe.fleet().world_size
    return parameters - experts + own_experts, own_experts


def read_clocks() -> np.ndarray:
    """Return the CPU seconds of this thread, and of the process's other threads."""
    thread_s = time.thread_time()
    return np.array([thread_s, time.process_time() - thread_s])


def time_step(loop: sides.Loop) -> StepTime:
    """Run one step."""
    micro_batches = loop.recipe.train.gradient_accumulation_steps
    with marking(loop, read_clocks) as marks:
        started_s = read_clocks()
        loop.step()
        total_s = read_clocks() - started_s
    inner = inner_micro_batches(marks, micro_batches)
    assert inner is not None
    micro_batch_s = (inner[1] - inner[0]) / (micro_batches - 2)
    step_s = total_s - micro_batches * micro_batch_s
    return StepTime(micro_batch_s[0], step_s[0], micro_batch_s[1], step_s[1])


def pin_to_core(_loop: sides.Loop, core: int) -> None:
    """Run all threads on one core. Ranks on two threads of a core would slow each other, but not a lone peer."""
    for thread in psutil.Process().threads():
        with suppress(ProcessLookupError):
            os.sched_setaffinity(thread.id, {core})


def read_warnings(loop: sides.Loop) -> list[str]:
    """Return the warnings of the steps so far."""
    return loop.warnings


def count_step(loop: sides.Loop) -> Traffic:
    """Warm up a new loop, and count one step."""
    from benchmarks.train.launch_counter import LaunchCounter
    from benchmarks.train.operator_clock import KINDS

    counter = LaunchCounter()
    with counter.counting_graphs():
        sides.warm_up(loop)
        counter.launches.clear()
        counter.enter_other_threads()
        with counter:
            loop.step()
    moved_bytes: Counter[str] = Counter()
    for launch in list(counter.launches):
        if launch.operator not in KINDS:
            moved_bytes[launch.source] += launch.moved_bytes
    if loop.recipe.experts.expert_parallel:  # The backend then holds the experts outside the model.
        return Traffic(moved_bytes, *count_divided_parameters(loop.recipe), loop.warnings)
    return Traffic(moved_bytes, *count_parameters(loop.model), loop.warnings)


@contextmanager
def start_row(row: Row, recipe: Recipe) -> Iterator[Workers]:
    """Start the ranks of a row."""
    with closing(Workers(recipe.fleet().world_size, log=Path(recipe.out, "log"))) as workers:
        if row.peer is None:
            sides.start_trainer(workers, recipe)
        else:
            sides.start_peer(workers, recipe, row.peer, is_compiled=row.is_compiled)
        yield workers


@contextmanager
def start_warm_run(row: Row, recipes: Recipes) -> Iterator[Workers]:
    """Start a row, and prepare it for timing."""
    with start_row(row, recipes.build(row, TIME, *TIME.micro_batches)) as workers:
        workers.run(sides.warm_up, timeout_s=_TIMEOUT_S)
        workers.run(pin_to_core, max(os.sched_getaffinity(0)))
        yield workers


def time_turn(workers: Workers) -> StepTime:
    """Time one step, and return the means over the ranks."""
    return StepTime(*np.mean(workers.run(time_step), axis=0))


def summarize_times(turns: Sequence[StepTime]) -> dict[str, float]:
    """Return the medians over `turns`."""
    return StepTime(*np.median(turns, axis=0).tolist())._asdict()


def predict_host_s(recipe: Recipe) -> float:
    """Return the planner's host time per micro-batch, on the core on which it was fitted."""
    job = job_from_recipe(recipe)
    ranks = recipe.fleet().sizes[0]
    site = Site(name="", ranks=ranks, accelerator="cpu", flops=1.0, flops_source="", host_slowdown=1.0)
    return micro_batch_host_s(job, site, candidate_of(recipe, job))


def measure_times(peer: Row, rows: Sequence[Row], recipes: Recipes, turns: int) -> Iterator[dict[str, Any]]:
    """Yield the times of each row, and then those of the peer over all turns."""
    peer_turns = []
    with start_warm_run(peer, recipes) as peer_run:
        for row in rows:
            row_turns = []
            ratios = []
            with start_warm_run(row, recipes) as run:
                for _ in range(turns):
                    row_turns.append(time_turn(run))
                    peer_turns.append(time_turn(peer_run))
                    ratios.append(row_turns[-1].micro_batch_s / peer_turns[-1].micro_batch_s)
                warnings = run.run(read_warnings)[0]
            times = summarize_times(row_turns)
            predicted = predict_host_s(recipes.build(row, TIME, 1)) / PEER_S[row.workload]
            comparison = {"against_peer": statistics.median(ratios), "predicted_against_peer": predicted}
            yield describe(row, recipes, TIME) | times | comparison | {"warnings": warnings}
    comparison = {"against_peer": 1.0, "predicted_against_peer": 1.0}
    yield describe(peer, recipes, TIME) | summarize_times(peer_turns) | comparison | {"warnings": []}


def measure_bytes(row: Row, recipes: Recipes) -> dict[str, Any]:
    """Return a row's bytes per trained parameter, over all its ranks."""
    steps = []
    for micro_batches in BYTES.micro_batches:
        with start_row(row, recipes.build(row, BYTES, micro_batches)) as workers:
            ranks = workers.run(count_step, timeout_s=_TIMEOUT_S)
        steps.append(sum((rank.moved_bytes for rank in ranks), Counter()))
    parameters = sum(rank.parameters for rank in ranks)
    costs = {
        source: separate([step[source] / parameters for step in steps], BYTES.micro_batches)
        for source in steps[0] | steps[1]
    }
    return describe(row, recipes, BYTES) | {
        "micro_batch_bytes": sum(cost.micro_batch for cost in costs.values()),
        "step_bytes": sum(cost.step for cost in costs.values()),
        "parameters_per_rank": parameters // len(ranks),
        "expert_share": sum(rank.expert_parameters for rank in ranks) / parameters,
        "micro_batch_sources": _largest_first({source: cost.micro_batch for source, cost in costs.items()}),
        "step_sources": _largest_first({source: cost.step for source, cost in costs.items()}),
        "warnings": ranks[0].warnings,
    }


def _largest_first(sources: Mapping[str, float]) -> dict[str, float]:
    return {source: round(size, 2) for source, size in Counter(sources).most_common() if round(size, 2)}


def describe(row: Row, recipes: Recipes, scale: Scale) -> dict[str, Any]:
    """Return the name of a row, and the settings on which its cost depends."""
    from moe_fragment.train.model_builder import configuration_of

    recipe = recipes.build(row, scale, scale.micro_batches[0])
    config = configuration_of(recipe)
    model = {
        "row": row.name,
        "layers": config.num_hidden_layers,
        "moe_layers": config.num_hidden_layers // config.decoder_sparse_step,
        "compile": recipe.model.compile,
    }
    if row.peer is not None:
        return model
    return model | {
        "cluster_sizes": row.sizes,
        "interleave": recipe.experts.interleave,
        "expert_parallel": recipe.experts.expert_parallel,
        "zero_stage": recipe.deepspeed_config(recipe.fleet().names[0])["zero_optimization"]["stage"],
        "activation_checkpointing": recipe.model.activation_checkpointing,
    }


def render(results: Mapping[str, Any], sources: int) -> str:
    """Format the results as tables, followed by the largest sources of bytes and by any warnings."""
    tables = ((TIME_COLUMNS, results["time"]), (BYTES_COLUMNS, results["bytes"]))
    parts = [fleet.table(columns, rows) for columns, rows in tables if rows]
    if share := results.get("real_expert_share"):
        parts.append(f"On a rank of the real 60B layout, the experts' share is {share:.0%}.")
    for row in results["bytes"] if sources else ():
        lines = []
        for title, key in (("micro-batch", "micro_batch_sources"), ("step", "step_sources")):
            lines.append(f"{row['row']}, bytes per {title}:")
            lines += [f"{size:8.1f}  {source}" for source, size in list(row[key].items())[:sources]]
        parts.append("\n".join(lines))
    for row in (*results["time"], *results["bytes"]):
        parts += [f"warning: {row['row']}: {warning}" for warning in row["warnings"]]
    return "\n\n".join(parts)


def measure(rows: Sequence[Row], recipes: Recipes, quantities: Sequence[str], turns: int) -> dict[str, Any]:
    """Measure `rows` and the peers of their workloads."""
    results: dict[str, Any] = {"time": [], "bytes": []}
    for workload, peer in PEERS.items():
        selected = [row for row in rows if row.workload == workload]
        if selected and TIME.name in quantities:
            for times in measure_times(peer, selected, recipes, turns):
                results["time"].append(times)
                fleet.say(
                    "{row}: {micro_batch_s:.3f} s per micro-batch, {against_peer:.2f} times the peer's".format_map(
                        times
                    )
                )
        if selected and BYTES.name in quantities:
            for row in (*selected, peer):
                results["bytes"].append(measure_bytes(row, recipes))
                fleet.say(
                    f"{row.name}: {results['bytes'][-1]['micro_batch_bytes']:.1f} bytes per micro-batch"
                )
            if workload not in workloads.PUBLISHED:
                parameters, experts = count_divided_parameters(recipes.original(workload))
                results["real_expert_share"] = experts / parameters
    return results


def main() -> None:
    names = [row.name for row in ROWS]
    parser = fleet.command_line("step_cost", __doc__, LEGEND)
    parser.add_argument(
        "overrides", nargs="*", metavar="section.field=value", help="recipe fields to override"
    )
    parser.add_argument(
        "--row",
        action="append",
        metavar="PATTERN",
        help=f"repeatable; the peer always runs too. Default: all of {', '.join(names)}",
    )
    parser.add_argument("--only", choices=(TIME.name, BYTES.name), help="measure only this")
    parser.add_argument("--turns", type=int, default=9, help="timed steps of each row")
    parser.add_argument("--sources", type=int, default=5, metavar="N", help="list the N largest sources")
    parser.add_argument("--inputs", type=Path, help="keep `init`'s recipes in this directory, and reuse them")
    options = parser.parse_args()
    patterns = options.row or ["*"]
    for pattern in patterns:
        if not any(fnmatch(name, pattern) for name in names):
            parser.error(f"--row {pattern} matches none of {', '.join(names)}")
    if options.turns < 1:
        parser.error(f"--turns must be at least 1, got {options.turns}")
    rows = [row for row in ROWS if any(fnmatch(row.name, pattern) for pattern in patterns)]
    with tempfile.TemporaryDirectory(prefix="step-cost-") as runs:
        inputs = (options.inputs or Path(runs)).resolve()
        workloads.write_text(inputs)
        recipes = Recipes(inputs=inputs, runs=Path(runs), overrides=options.overrides)
        quantities = [options.only] if options.only else [TIME.name, BYTES.name]
        results = measure(rows, recipes, quantities, options.turns)
    fleet.answer("step_cost", results, render(results, options.sources), as_json=options.json)


if __name__ == "__main__":
    main()
