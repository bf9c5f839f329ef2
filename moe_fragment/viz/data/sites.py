"""The recorded quality of sync methods on several sites, and the throughput that they would keep on a link."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import pandas as pd

from moe_fragment.observe.task_results import Estimate
from moe_fragment.planning.cost_model.wire_bytes import describe_codec, wire_bytes
from moe_fragment.viz.data.sweep import read_table
from moe_fragment.viz.errors import ViewError

_EXACT = "exact"
_STUDY = ["steps", "batch"]
_SETTING = ["method", "sites", "learning_rate"]
_COLUMNS = ("split", *_STUDY, *_SETTING, "seed", "loss", "accuracy")


@dataclass(frozen=True, kw_only=True)
class SyncMethod:
    """What a sync method sends, and when it waits."""

    label: str
    codec: str | None = None
    every: int = 1
    messages: int
    """The number of consecutive messages of a sync, including its votes."""
    sends_to_all: bool = False
    """Whether every peer gets the whole update, instead of a part of it and a part of the mean."""
    is_overlapped: bool = False

    def throughput(
        self, *, sites: int, parameters: float, step_s: float, bytes_per_s: float, rtt_s: float
    ) -> float:
        """Return the fraction of the time that a site computes. All its messages share `bytes_per_s`."""
        payloads = sites - 1 if self.sends_to_all else 2 * (sites - 1) / sites
        sync_s = payloads * wire_bytes(parameters, describe_codec(self.codec)) / bytes_per_s
        sync_s += self.messages * rtt_s / 2
        compute_s = self.every * step_s
        if self.is_overlapped:  # Only the vote always waits.
            return compute_s / max(compute_s + rtt_s / 2, sync_s)
        return compute_s / (compute_s + sync_s)


METHODS = {
    _EXACT: SyncMethod(label="exact", messages=5),
    "int8-gradients-requantized": SyncMethod(label="int8 gradients", codec="int8", messages=5),
    "int4-gradients-requantized": SyncMethod(label="int4 gradients", codec="int4", messages=5),
    "int4-1-overlapped": SyncMethod(label="overlapped", codec="int4", messages=3, is_overlapped=True),
    "sign-10": SyncMethod(
        label="signs every 10 steps", codec="sign", every=10, messages=6, sends_to_all=True
    ),
}
"""The methods by their recorded names, the most exact first."""


@dataclass(frozen=True, kw_only=True)
class SiteResult:
    """A method's test results against exact training, paired by seed."""

    seeds: int
    learning_rate: float
    loss_change: Estimate
    """In percent."""
    accuracy_change: Estimate
    """In percentage points."""


def read_site_results(path: str | Path) -> dict[str, dict[int, SiteResult]]:
    """Return the results by method and number of sites, from the largest study on the test split.

    Of a setting's learning rates, the one with the most seeds counts. `path` is `screening.csv` or its directory.

    Raises:
        ViewError: if the file is missing or malformed, or has no test results to compare.
    """
    file = Path(path, "screening.csv") if Path(path).is_dir() else Path(path)
    rows = read_table(file, _COLUMNS)
    for column in set(_COLUMNS) - {"split", "method"}:
        if len(rows) and not pd.api.types.is_numeric_dtype(rows[column]):
            raise ViewError(f"{file}: expected only numbers in the column {column!r}")
    rows = _largest_group(rows[rows["split"] == "test"].dropna(subset=list(_COLUMNS)), _STUDY)
    exact = _largest_group(rows[rows["method"] == _EXACT], _SETTING)
    pairs = rows.merge(exact[["seed", "loss", "accuracy"]], on="seed", suffixes=("", "_exact"))
    results: dict[str, dict[int, SiteResult]] = {}
    for method in METHODS.keys() - {_EXACT}:
        for _, runs in pairs[pairs["method"] == method].groupby("sites"):
            tuned = _largest_group(runs, _SETTING)
            results.setdefault(method, {})[int(tuned["sites"].iloc[0])] = SiteResult(
                seeds=len(tuned),
                learning_rate=float(tuned["learning_rate"].iloc[0]),
                loss_change=Estimate.of(100 * (tuned["loss"] / tuned["loss_exact"] - 1)),
                accuracy_change=Estimate.of(100 * (tuned["accuracy"] - tuned["accuracy_exact"])),
            )
    if not results:
        raise ViewError(f"{file}: no run on the test split has an exact run with the same seed")
    return {method: results[method] for method in METHODS if method in results}


def _largest_group(rows: pd.DataFrame, keys: list[str]) -> pd.DataFrame:
    return max((group for _, group in rows.groupby(keys)), key=len, default=rows)
