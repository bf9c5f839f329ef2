"""Loss, traffic and memory of each run in a sweep."""

from __future__ import annotations

from pathlib import Path

import pandas as pd

from moe_fragment.viz.data.sweep import read_results
from moe_fragment.viz.errors import ViewError

TRAFFIC = {f"{channel}_bytes_per_step": channel for channel in ("dispatch", "combine", "trunk")}
"""Traffic channels by their column in a sweep table."""
MEMORY = {
    "weight_memory_bytes": "weights",
    "gradient_memory_bytes": "gradients",
    "optimizer_memory_bytes": "optimizer",
    "sync_memory_bytes": "sync state",
    "replica_memory_bytes": "frozen replicas",
}
"""Parts of the training state by their column in a sweep table."""


def run_costs(path: str | Path) -> pd.DataFrame:
    """Return a table of the loss, traffic and memory of each complete run in a sweep.

    `path` is the sweep directory or its `table.csv`. Values are averaged over random seeds. The main columns are
    `eval_loss`, `bytes_per_step` and `memory_bytes`. The columns listed in `TRAFFIC` and `MEMORY` break down the two
    byte totals.

    Raises:
        ViewError: if `table.csv` is missing or malformed, or has no complete run.
    """
    columns = ["eval_loss", *TRAFFIC, *MEMORY]
    file, table = read_results(path, columns)
    complete = table[table["status"] == "complete"].dropna(subset=columns)
    if complete.empty:
        raise ViewError(f"{file}: no run is complete; let the sweep finish first")
    runs = complete.groupby("run", sort=False)[columns].mean()
    return runs.assign(bytes_per_step=runs[[*TRAFFIC]].sum(axis=1), memory_bytes=runs[[*MEMORY]].sum(axis=1))
