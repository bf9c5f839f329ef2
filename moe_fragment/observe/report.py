"""`moe-fragment report RUN`: the summary of a run as a dictionary or as tables for a terminal."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from rich import table as rich_table
from rich.console import Console, Group, RenderableType
from rich.text import Text

from moe_fragment.observe import tables


def report(run_path: str | Path | Sequence[str | Path]) -> dict[str, Any]:
    """The summary of a run, safe to write as JSON (keys: `moe_fragment.observe.summary.summarise`).

    Raises:
        RunLogError: there is no readable run, or it has not finished a step.
    """
    from moe_fragment.observe.runlog import RunLog

    return RunLog(run_path).summary()


def print_report(summary: Mapping[str, Any], console: Console | None = None) -> None:
    """Print a summary for people."""
    (console or Console()).print(render(summary))


def render(summary: Mapping[str, Any]) -> RenderableType:
    """A summary as rich tables; emulated links are named as such wherever a number depends on them."""
    shown = (tables.overview, tables.absences, tables.seconds, tables.stages)
    made = [table(summary) for table in shown]
    parts: list[RenderableType] = [_drawn(table) for table in made if table.rows]
    if missing := tables.missing(summary):
        parts.append(Text(missing))
    parts += [Text(f"Warning: {warning}", style="yellow") for warning in summary.get("warnings", ())]
    return Group(*parts)


def _drawn(table: tables.TextTable) -> rich_table.Table:
    drawn = rich_table.Table(title=Text(table.caption), show_header=bool(table.headings))
    for column in range(len(table.rows[0])):
        heading = table.headings[column] if table.headings else ""
        drawn.add_column(heading, justify="left" if column < table.words else "right")
    for row in table.rows:
        drawn.add_row(*map(Text, row))  # of names, nothing is markup
    return drawn
