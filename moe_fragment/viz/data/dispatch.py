"""Compares the runs of a sweep by loss and by the traffic from sending tokens to other clusters' experts.

The sweep's first run is the baseline.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import pandas as pd

from moe_fragment.observe.paired_comparison import PairedLoss, paired
from moe_fragment.viz.data.sweep import read_results
from moe_fragment.viz.errors import ViewError

METHODS = {
    "experts.exchange": "local routing",
    "experts.exchange_every": "every k-th step",
    "experts.link_bytes": "budget",
    "experts.link_share": "budget",
    "experts.home_bias": "locality bias",
    "model.config.topk_group": "group-limited routing",
    "experts.rows": "quantization",
}
"""Label of each traffic reduction method, keyed by the recipe field that enables it.

A run gets the label of the first of these fields in which it differs from the sweep's baseline run.
"""
_NUMERIC_COLUMNS = ("seed", "eval_loss", "bytes_per_token")


@dataclass(frozen=True, kw_only=True)
class Saving:
    """The token dispatch traffic and loss of one run in a sweep.

    Attributes:
        means: the technique that the run uses to reduce traffic, such as "group-limited routing".
        loss: the loss increase over the sweep's baseline run. Results with the same random seed are compared.
    """

    name: str
    means: str
    bytes_per_token: float
    """Cross-cluster bytes per token, summed over all layers and over forward and backward."""
    loss: PairedLoss


@dataclass(frozen=True, kw_only=True)
class Savings:
    """A comparison of token dispatch traffic between a sweep's baseline run and the other runs.

    `first` and `bytes_per_token` are the baseline's name and traffic. `runs` lists the other runs, highest traffic
    first.
    """

    first: str
    bytes_per_token: float
    runs: tuple[Saving, ...]


def savings(path: str | Path) -> Savings:
    """Read dispatch traffic and losses from a sweep directory or its `table.csv`.

    Raises:
        ViewError: if the table is missing or malformed, or no run shares at least two completed random seeds with
            the baseline (the sweep's first run).
    """
    file, table = read_results(path, _NUMERIC_COLUMNS)
    if not (losses := paired(table)):
        raise ViewError(
            f"{file}: nothing to compare; no run shares at least two completed seeds with the first (baseline) run"
        )
    by_run = table.groupby("run", sort=False)
    traffic, settings = by_run["bytes_per_token"].mean(), by_run.first().reindex(columns=[*METHODS]).map(str)
    differs = settings.ne(settings.iloc[0])
    runs = [
        Saving(
            name=name,
            means=_method(settings.loc[name, differs.loc[name]]),
            bytes_per_token=float(traffic[name]),
            loss=loss,
        )
        for name, loss in losses.items()
    ]
    runs.sort(key=lambda run: -run.bytes_per_token)
    return Savings(first=str(traffic.index[0]), bytes_per_token=float(traffic.iloc[0]), runs=tuple(runs))


def _method(changes: pd.Series) -> str:
    """Return the name of the technique that a run uses to reduce traffic, such as "quantization".

    `changes` holds the run's settings that differ from the sweep's baseline run.
    """
    exchanges = {"replicas": "frozen replicas", "weights": "weight gathering", "tokens": "token dispatch"}
    return exchanges.get(changes.get("experts.exchange")) or next(
        map(METHODS.__getitem__, changes.index), "other"
    )
