"""Charts of model quality against the number of sites and the bandwidth."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import numpy as np

from moe_fragment.observe.paired_comparison import ERROR_BARS, error_bar
from moe_fragment.observe.task_results import Estimate
from moe_fragment.viz.charts import Axis, Line, Lines, TableChart, floats
from moe_fragment.viz.data.sites import METHODS, SiteResult, SyncMethod
from moe_fragment.viz.render import palette

MIN_THROUGHPUT = 0.8
"""A link hides a method's traffic if this fraction of the throughput remains."""
_MBITS_PER_S = np.geomspace(1, 1e5, 201)
_BANDWIDTH = Axis(label="bandwidth of a site (Mbit/s)", log=True)
_LOSS_CHANGE = Axis(label="change in test loss (%)")

Results = Mapping[str, Mapping[int, SiteResult]]
Throughput = Callable[[SyncMethod, float], float]
"""Gives the fraction of the throughput that a method keeps at a bandwidth in bytes per second."""


def loss(results: Results) -> Lines:
    """Plot each method's test loss against the number of sites."""
    return _against_sites(results, lambda result: result.loss_change, "Test loss against sites", _LOSS_CHANGE)


def accuracy(results: Results) -> Lines:
    """Plot each method's accuracy against the number of sites."""
    axis = Axis(label="change in accuracy (points)")
    return _against_sites(results, lambda result: result.accuracy_change, "Accuracy against sites", axis)


def site_counts(results: Results) -> list[int]:
    """Return the recorded numbers of sites."""
    return sorted({sites for by_sites in results.values() for sites in by_sites})


def _against_sites(
    results: Results, select: Callable[[SiteResult], Estimate], title: str, axis: Axis
) -> Lines:
    counts = site_counts(results)
    lines = []
    for method, by_sites in results.items():
        estimates = [select(result) for result in by_sites.values()]
        means = floats([estimate.mean for estimate in estimates])
        low, high = zip(*(error_bar(estimate.values) for estimate in estimates), strict=True)
        lines.append(
            Line(
                label=METHODS[method].label,
                x=floats([counts.index(sites) for sites in by_sites]),
                y=means,
                colour=_colour(method),
                band=(floats(low), floats(high)),
                points=len(by_sites) == 1,
            )
        )
    return Lines(
        title=title,
        caption=f"Relative to exact training with the same seed. Bands are {ERROR_BARS}.",
        x=Axis(label="sites", ticks=tuple(map(str, counts))),
        y=axis,
        lines=tuple(lines),
    )


def throughput(kept: Throughput) -> Lines:
    """Plot the throughput that each method is predicted to keep against the bandwidth."""
    lines = [
        Line(
            label=method.label,
            x=_MBITS_PER_S,
            y=100 * _curve(kept, method),
            colour=_colour(name),
            predicted=True,
        )
        for name, method in METHODS.items()
    ]
    return Lines(
        title="Throughput against bandwidth",
        caption="Transfer time and latency on direct links, without the time to encode.",
        x=_BANDWIDTH,
        y=Axis(label="throughput kept (%)", span=(0, 100)),
        lines=tuple(lines),
    )


def loss_by_link(results: Results, sites: int, kept: Throughput) -> Lines:
    """Plot the test loss of the most exact method that each bandwidth hides."""
    exact, *_ = METHODS
    changes = {exact: 0.0}
    changes |= {name: found[sites].loss_change.mean for name, found in results.items() if sites in found}
    is_open = np.ones(len(_MBITS_PER_S), dtype=bool)
    lines = []
    for name, change in changes.items():
        is_chosen = is_open & (_curve(kept, METHODS[name]) >= MIN_THROUGHPUT)
        is_open &= ~is_chosen
        if is_chosen.any():
            x = _MBITS_PER_S[is_chosen]
            label = METHODS[name].label
            lines.append(
                Line(label=label, x=x, y=np.full_like(x, change), colour=_colour(name), predicted=True)
            )
    return Lines(
        title=f"Test loss against bandwidth on {sites} sites",
        caption=f"The most exact method that keeps {MIN_THROUGHPUT:.0%} of the throughput.",
        x=_BANDWIDTH,
        y=_LOSS_CHANGE,
        lines=tuple(lines),
        empty=f"no method keeps {MIN_THROUGHPUT:.0%} of the throughput at this latency",
    )


def summary(results: Results) -> TableChart:
    """Tabulate the test results."""
    return TableChart(
        title="Test results against exact training",
        caption="Learning rates were chosen on the validation split.",
        headings=("method", "sites", "seeds", "learning rate", "loss change, %", "accuracy change, points"),
        rows=tuple(
            (
                METHODS[method].label,
                str(sites),
                str(result.seeds),
                f"{result.learning_rate:g}",
                f"{result.loss_change:+.1f}",
                f"{result.accuracy_change:+.1f}",
            )
            for method, by_sites in results.items()
            for sites, result in by_sites.items()
        ),
        widths=(3, 1, 1, 2, 2, 3),
    )


def _curve(kept: Throughput, method: SyncMethod) -> np.ndarray:
    return floats([kept(method, rate * 1e6 / 8) for rate in _MBITS_PER_S])


def _colour(method: str) -> str:
    return palette.run(list(METHODS).index(method))
