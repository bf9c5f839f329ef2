"""Reads the record that `benchmarks.architecture.example` writes."""

from __future__ import annotations

from pathlib import Path

import pandas as pd

from moe_fragment.viz.errors import ViewError

_COLUMNS = {
    "results": ("model", "parameters", "active_parameters", "tokens", "loss"),
    "curves": ("model", "step", "loss"),
    "phases": ("phase", "first_step", "last_step"),
    "experts": ("layer", "expert", "cluster"),
}


def read_record(directory: str | Path, table: str) -> pd.DataFrame:
    """Return a table of the record, indexed by the columns that name its rows.

    Raises:
        ViewError: if the table is missing or malformed.
    """
    path = Path(directory, f"{table}.csv")
    columns = _COLUMNS[table]
    try:
        rows = pd.read_csv(path)
        keys = list(columns if table == "experts" else columns[:1])
        others = [name for name in rows if name not in columns]
        return rows[[*columns, *others]].set_index(keys).apply(pd.to_numeric)
    except (OSError, ValueError, KeyError) as error:
        raise ViewError(f"{path}: not a record of `benchmarks.architecture.example`: {error}") from None


def source_shares(experts: pd.DataFrame) -> pd.DataFrame:
    """Return the share of each source in the load of each used expert, as if all sources had equally many tokens.

    The experts are grouped by their main source, in descending order of its share.
    """
    load = experts / experts.sum()
    shares = load.div(load.sum(axis=1), axis=0).dropna()
    order = pd.DataFrame({"main": shares.to_numpy().argmax(axis=1), "rest": 1 - shares.max(axis=1)})
    return shares.loc[order.sort_values(["main", "rest"]).index]
