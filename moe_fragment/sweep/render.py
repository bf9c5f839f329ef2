"""Terminal and JSON output for sweep results."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import asdict
from typing import Any

import pandas as pd
from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table as RichTable
from rich.text import Text

from moe_fragment.observe.paired_comparison import paired
from moe_fragment.observe.tables import emulated_suffix
from moe_fragment.observe.task_results import HEADINGS, task_results
from moe_fragment.sweep.config import Sweep
from moe_fragment.sweep.table import TABLE_FILE, SweepTable

_COLUMNS: dict[str, tuple[str, Callable[[Any], str]]] = {
    "eval_loss": ("loss", "{:.4f}".format),
    "wan_bytes_per_step": ("WAN kB per step", lambda value: f"{value / 1e3:,.{1 if value < 1e5 else 0}f}"),
    "compression": ("trunk ratio", "{:,.1f}".format),
    "codec_error": ("codec error", "{:.3f}".format),
    "trunk_distance": ("drift", "{:.3f}".format),
    "merges": ("outer steps", "{:.0f}".format),
    "refused": ("refused", "{:.0f}".format),
    "seconds": ("s", "{:.1f}".format),
    "seconds_to_target": ("s to target", "{:.1f}".format),
}
"""Heading and formatter for each result column shown in the terminal."""


def print_table(sweep: Sweep, table: SweepTable, console: Console | None = None) -> None:
    """Print the sweep results. The title states whether links were emulated."""
    rows = table.rows
    emulated = emulated_suffix("emulated" in rows and bool(rows["emulated"].eq(True).any()))
    rendered = RichTable(
        title=Text(f"Sweep {sweep.config.name}{emulated}"), box=SIMPLE_HEAD, padding=(0, 1, 0, 0)
    )
    rendered.add_column("run", no_wrap=True)
    columns = [name for name in _COLUMNS if name in rows and rows[name].fillna(0).ne(0).any()]
    for name in columns or ["eval_loss"]:
        rendered.add_column(
            _COLUMNS[name][0], justify="right", min_width=len("not run") if name == "eval_loss" else None
        )
    for job, row in zip(sweep.jobs, rows.to_dict("records"), strict=True):
        cells = [_format_cell(row[name], _COLUMNS[name][1]) for name in columns]
        if row["status"] != "complete":
            cells = [row["status"]]
        rendered.add_row(Text(job.label), *cells)
    path = sweep.directory / TABLE_FILE
    comparison = _test_results(rows) or _baseline_comparison(rows)
    (console or Console()).print(rendered, *comparison, Text(f"all columns: {path}", overflow="fold"))


def _test_results(rows: pd.DataFrame) -> list[RichTable]:
    """Return a list that holds the table of test results, or an empty list if no run has any."""
    rendered = RichTable(
        title="Test results of the exported models",
        caption=Text(
            f"Changes from {rows['run'].iloc[0]} are paired by seed. ±: 95 % interval, from three seeds on."
        ),
        box=SIMPLE_HEAD,
        padding=(0, 0, 0, 0),
    )
    for heading in HEADINGS:
        rendered.add_column(
            heading.replace(", ", ",\n"), justify="left" if heading == "run" else "right", overflow="fold"
        )
    for result in task_results(rows).values():
        rendered.add_row(*map(Text, result.cells()))
    return [rendered] if rendered.row_count else []


def _baseline_comparison(rows: pd.DataFrame) -> list[RichTable]:
    """Build a table that compares each run's loss with that of the sweep's first run.

    Losses are paired by random seed. A run is included only if it shares at least two seeds with the first run. Returns
    a list that holds the table, or an empty list if no run qualifies.
    """
    title = Text(f"Loss above {rows['run'].iloc[0]}, paired by seed")
    rendered = RichTable(
        "run", "pairs", "values, or mean (95 % interval)", title=title, box=SIMPLE_HEAD, padding=(0, 1, 0, 0)
    )
    for name, result in paired(rows).items():
        rendered.add_row(Text(name), str(len(result.by_seed)), str(result))
    return [rendered] if rendered.row_count else []


def as_json(sweep: Sweep, table: SweepTable) -> dict[str, Any]:
    """Return the results in the format of `sweep --json`, with null for values that were not measured."""
    return {
        "sweep": sweep.config.name,
        "directory": str(sweep.directory),
        "rows": _records(table.rows),
        "curves": _records(table.curves),
        "paired": {
            name: {"pairs": len(result.by_seed), "percent": result.mean, "interval": [*result.interval]}
            for name, result in paired(table.rows).items()
        },
        "test": [asdict(result) for result in task_results(table.rows).values()],
        "warnings": [*table.warnings],
    }


def _records(frame: pd.DataFrame) -> list[dict[str, Any]]:
    return json.loads(frame.to_json(orient="records", double_precision=12))


def _format_cell(value: Any, form: Callable[[Any], str]) -> str:
    return "-" if pd.isna(value) else form(value)
