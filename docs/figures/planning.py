"""Draws the planner's predictions for three example fleets.

    python docs/figures/planning.py [--out DIRECTORY]

Left: useful tokens per second of the best plan of each kind. Right: compute utilisation of the same plans as the
bandwidth of all cross-cluster links is scaled.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import matplotlib as mpl
import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from moe_fragment.planning import Plan, predict
from moe_fragment.planning.job import Job
from moe_fragment.planning.query import PlanQuery
from moe_fragment.planning.search.result import PlanRow
from moe_fragment.viz.figures.planning import COLOURS, kind

HERE = Path(__file__).parent
TOPOLOGIES = HERE.parents[1] / "recipes" / "topologies"
FACTORS = np.logspace(-2, 4, 37)
MAX_PLANS, DECADE = 10, 10


@dataclass(frozen=True)
class Example:
    """The `moe-fragment plan` options for one example fleet."""

    name: str
    """Name of the topology."""
    title: str
    model: str
    batch: int
    sequence_length: int = 4096

    def plan(self) -> Plan:
        """Run the planner for this example."""
        question = PlanQuery(
            model=self.model,
            topology=TOPOLOGIES / f"{self.name}.yaml",
            sequence_length=self.sequence_length,
            batch=self.batch,
        )
        return question.plan(objective="fastest")


EXAMPLES = (
    Example("metro", "Two data centres, 40 km apart", "DeepSeek-V3", 2048),
    Example("three-regions", "Three regions across an ocean", "Qwen3-30B-A3B", 512),
    Example("campus-and-spot", "A campus cluster and cloud spot instances", "DeepSeek-V2-Lite", 512),
)


def plan_label(row: PlanRow) -> str:
    """Return a label with the plan's sync strategy and expert exchange mode."""
    every = row.candidate.exchange_every
    also = f" every {every} steps" if every > 1 else ""
    return row.name if len(row.clusters) == 1 else f"{row.name}: {kind(row)}{also}"


def best_plans(rows: Sequence[PlanRow]) -> list[PlanRow]:
    """Select the best plan per kind, then per kind and strategy, up to `MAX_PLANS` in ranking order."""
    fitting = [row for row in rows if not row.too_full]
    result: dict[object, PlanRow] = {}
    for key in (kind, lambda row: (kind(row), row.candidate.strategy, len(row.clusters))):
        for row in fitting:
            if row not in result.values() and len(result) < MAX_PLANS:
                result.setdefault(key(row), row)
    return sorted(result.values(), key=fitting.index)


def plot_throughput(axes: Axes, rows: Sequence[PlanRow]) -> None:
    """Plot the useful tokens per second of each plan."""
    places = range(len(rows), 0, -1)
    for place, row in zip(places, rows, strict=True):
        colour, throughput = COLOURS[kind(row)], row.useful_tokens_per_s
        axes.plot(throughput, place, "o", color=colour, markersize=7)
        axes.annotate(
            f"{throughput:,.0f}",
            (throughput, place),
            (8, 0),
            textcoords="offset points",
            va="center",
            fontsize=8,
        )
    names = [f"{plan_label(row)}\n{', '.join(row.clusters)}" for row in rows]
    axes.set_yticks(list(places), names, fontsize=8)
    slowest, fastest = rows[-1].useful_tokens_per_s, rows[0].useful_tokens_per_s
    if fastest > DECADE * slowest:
        axes.set_xscale("log")
        axes.margins(x=0.3)
    else:
        axes.set_xlim(0, 1.25 * fastest)
        axes.xaxis.set_major_formatter("{x:,.0f}")
        axes.locator_params(axis="x", nbins=4)
    axes.set_xlabel("useful tokens per second")
    axes.grid(axis="x", color="#DDDDDD")
    axes.set_axisbelow(True)


def plot_utilisation(axes: Axes, job: Job, rows: Sequence[PlanRow]) -> None:
    """Plot compute utilisation against cross-cluster bandwidth for the best plan of each kind."""
    best: dict[str, PlanRow] = {}
    for row in rows:
        if len(row.clusters) > 1:
            best.setdefault(kind(row), row)
    for name, row in best.items():
        rate = row.fleet.slowest_bytes_per_s
        slowest = 8e-9 * rate
        result = [
            100 * predict(job, row.fleet.at(factor * rate), row.candidate).compute_utilisation
            for factor in FACTORS
        ]
        axes.plot(slowest * FACTORS, result, color=COLOURS[name], label=name)
        axes.plot(slowest, np.interp(1.0, FACTORS, result), "o", color=COLOURS[name])
    axes.set_xscale("log")
    axes.set_ylim(0, 102)
    axes.set_xlabel("slowest link (Gbit/s); dots: actual bandwidth")
    axes.set_ylabel("compute utilisation (%)")
    axes.grid(color="#DDDDDD")
    axes.legend(fontsize=8, loc="upper center", bbox_to_anchor=(0.5, -0.13), ncols=2, frameon=False)


def draw(example: Example) -> Figure:
    """Draw the throughput and utilisation figure for one example."""
    result = example.plan()
    rows = best_plans(result.rows)
    figure = Figure(figsize=(12, 5.4), layout="constrained")
    left, right = figure.subplots(1, 2)
    figure.suptitle(example.title)
    plot_throughput(left, rows)
    plot_utilisation(right, result.job, rows)
    return figure


def figures() -> Iterator[tuple[str, Figure]]:
    """Yield the file name and figure of each example."""
    for example in EXAMPLES:
        yield f"plan-{example.name}", draw(example)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--out", type=Path, default=HERE, help="output directory")
    options = parser.parse_args()
    mpl.use("agg")
    for name, figure in figures():
        figure.savefig(options.out / f"{name}.png", dpi=120)


if __name__ == "__main__":
    main()
