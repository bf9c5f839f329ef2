"""Draws the figures of docs/planning/examples.md: plans of three fleets, and of the same with other links.

    python docs/figures/planning.py [--out DIRECTORY]

Left in each figure: useful tokens per second of the best way of each kind. Right: utilisation of compute if every link
between clusters had another bandwidth, the placement and layout of the left kept.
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
MOST, DECADE = 10, 10


@dataclass(frozen=True)
class Example:
    """A fleet, and what is trained on it: `moe-fragment plan` with these options."""

    name: str
    """Name of the topology."""
    title: str
    model: str
    batch: int
    sequence_length: int = 4096

    def plan(self) -> Plan:
        """What `moe-fragment plan` answers."""
        question = PlanQuery(
            model=self.model,
            topology=TOPOLOGIES / f"{self.name}.yaml",
            sequence_length=self.sequence_length,
            batch=self.batch,
        )
        return question.plan(objective="fastest")


EXAMPLES = (
    Example("metro", "Two halls, 40 km apart", "DeepSeek-V3", 2048),
    Example("three-regions", "Three regions, an ocean between", "Qwen3-30B-A3B", 512),
    Example("campus-and-spot", "A campus and what a cloud rents out", "DeepSeek-V2-Lite", 512),
)


def described(row: PlanRow) -> str:
    """Strategy, and what crosses for experts."""
    every = row.candidate.exchange_every
    also = f" every {every} steps" if every > 1 else ""
    return row.name if len(row.clusters) == 1 else f"{row.name}: {kind(row)}{also}"


def firsts(rows: Sequence[PlanRow]) -> list[PlanRow]:
    """The best row of each kind, and then of each kind and strategy, up to ``MOST``; best first."""
    fitting = [row for row in rows if not row.too_full]
    found: dict[object, PlanRow] = {}
    for key in (kind, lambda row: (kind(row), row.candidate.strategy, len(row.clusters))):
        for row in fitting:
            if row not in found.values() and len(found) < MOST:
                found.setdefault(key(row), row)
    return sorted(found.values(), key=fitting.index)


def paces(axes: Axes, rows: Sequence[PlanRow]) -> None:
    """Useful tokens per second."""
    places = range(len(rows), 0, -1)
    for place, row in zip(places, rows, strict=True):
        colour, pace = COLOURS[kind(row)], row.useful_tokens_per_s
        axes.plot(pace, place, "o", color=colour, markersize=7)
        axes.annotate(
            f"{pace:,.0f}", (pace, place), (8, 0), textcoords="offset points", va="center", fontsize=8
        )
    names = [f"{described(row)}\n{', '.join(row.clusters)}" for row in rows]
    axes.set_yticks(list(places), names, fontsize=8)
    slowest, fastest = rows[-1].useful_tokens_per_s, rows[0].useful_tokens_per_s
    if fastest > DECADE * slowest:
        axes.set_xscale("log")
        axes.margins(x=0.3)
    else:
        axes.set_xlim(0, 1.25 * fastest)
        axes.xaxis.set_major_formatter("{x:,.0f}")
    axes.set_xlabel("useful tokens per second")
    axes.grid(axis="x", color="#DDDDDD")
    axes.set_axisbelow(True)


def curves(axes: Axes, job: Job, rows: Sequence[PlanRow]) -> None:
    """Utilisation of compute over the bandwidth between clusters, of the best way of each kind."""
    best: dict[str, PlanRow] = {}
    for row in rows:
        if len(row.clusters) > 1:
            best.setdefault(kind(row), row)
    for name, row in best.items():
        rate = row.fleet.slowest_bytes_per_s
        slowest = 8e-9 * rate
        found = [
            100 * predict(job, row.fleet.at(factor * rate), row.candidate).compute_utilisation
            for factor in FACTORS
        ]
        axes.plot(slowest * FACTORS, found, color=COLOURS[name], label=name)
        axes.plot(slowest, np.interp(1.0, FACTORS, found), "o", color=COLOURS[name])
    axes.set_xscale("log")
    axes.set_ylim(0, 102)
    axes.set_xlabel("bandwidth of its slowest link (Gbit/s); dots: as it is")
    axes.set_ylabel("compute utilisation (%)")
    axes.grid(color="#DDDDDD")
    axes.legend(fontsize=8, loc="upper center", bbox_to_anchor=(0.5, -0.13), ncols=2, frameon=False)


def draw(example: Example) -> Figure:
    """One figure."""
    found = example.plan()
    rows = firsts(found.rows)
    figure = Figure(figsize=(12, 5.4), layout="constrained")
    left, right = figure.subplots(1, 2)
    figure.suptitle(example.title)
    paces(left, rows)
    curves(right, found.job, rows)
    return figure


def figures() -> Iterator[tuple[str, Figure]]:
    """File name and figure of each."""
    for example in EXAMPLES:
        yield f"plan-{example.name}", draw(example)


def main() -> None:
    """Command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--out", type=Path, default=HERE, help="where the .png files go")
    options = parser.parse_args()
    mpl.use("agg")
    for name, figure in figures():
        figure.savefig(options.out / f"{name}.png", dpi=120)


if __name__ == "__main__":
    main()
