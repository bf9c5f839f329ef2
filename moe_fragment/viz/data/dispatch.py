"""Runs of a sweep by what their tokens took of the links, and by what they lost against its first run."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import pandas as pd

from moe_fragment.observe.paired_comparison import Paired, paired
from moe_fragment.viz.data.sweep import read_table
from moe_fragment.viz.errors import ViewError

MEANS = {
    "experts.exchange": "tokens stay",
    "experts.exchange_every": "every k-th step",
    "experts.link_bytes": "budget",
    "experts.link_share": "budget",
    "experts.home_bias": "home bias",
    "model.config.topk_group": "hard groups",
    "experts.rows": "fewer bits",
}
"""How a run saves bytes: by the first of these fields in which it differs from the sweep's first."""
_NUMBERS = ("seed", "eval_loss", "bytes_per_token")


@dataclass(frozen=True, kw_only=True)
class Saving:
    """One run over its seeds."""

    name: str
    means: str
    bytes_per_token: float
    """All layers, forward and backward."""
    loss: Paired


@dataclass(frozen=True, kw_only=True)
class Savings:
    """A sweep's first run, and the others from most bytes to fewest."""

    first: str
    bytes_per_token: float
    runs: tuple[Saving, ...]


def savings(path: str | Path) -> Savings:
    """Read the `table.csv` of a sweep, given itself or its directory.

    Raises:
        ViewError: it is not there, not what a sweep writes, or has nothing to compare.
    """
    file = Path(path, "table.csv") if Path(path).is_dir() else Path(path)
    table = read_table(file, ("run", "status", *_NUMBERS)).dropna(how="all").astype({"run": str})
    table = table.assign(status=table["status"].astype(str).str.strip().str.lower())
    for column in _NUMBERS if len(table) else ():
        if not pd.api.types.is_numeric_dtype(table[column]):
            raise ViewError(f"{file}: expected numbers in the column {column!r}, as a sweep writes them")
    if not (losses := paired(table)):
        raise ViewError(
            f"{file}: nothing to compare; expected the first run and another one, with two seeds in common"
        )
    by_run = table.groupby("run", sort=False)
    taken, settings = by_run["bytes_per_token"].mean(), by_run.first().reindex(columns=[*MEANS]).map(str)
    differs = settings.ne(settings.iloc[0])
    runs = [
        Saving(
            name=name,
            means=next((word for field, word in MEANS.items() if differs.at[name, field]), "other"),
            bytes_per_token=float(taken[name]),
            loss=loss,
        )
        for name, loss in losses.items()
    ]
    runs.sort(key=lambda run: -run.bytes_per_token)
    return Savings(first=str(taken.index[0]), bytes_per_token=float(taken.iloc[0]), runs=tuple(runs))
