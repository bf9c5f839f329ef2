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
    """Return the JSON-serializable summary of a run; `observe.summary.summarise` documents the keys.

    Raises:
        RunLogError: if the run is unreadable or has not completed a step.
    """
    from moe_fragment.observe.runlog import RunLog

    return RunLog(run_path).summary()


def print_report(summary: Mapping[str, Any], console: Console | None = None) -> None:
    """Print a run summary to the terminal as tables."""
    (console or Console()).print(render(summary))


def render(summary: Mapping[str, Any]) -> RenderableType:
    """Render a run summary as tables for the `rich` library.

    If the run emulated its network links, the affected numbers are labelled as emulated.
    """
    builders = (
        tables.overview,
        tables.health,
        tables.absences,
        tables.interruptions,
        tables.time_breakdown,
        tables.stages,
    )
    built = [table(summary) for table in builders]
    parts: list[RenderableType] = [_to_rich(table) for table in built if table.rows]
    if missing := tables.missing(summary):
        parts.append(Text(missing))
    parts += [Text(f"Warning: {warning}", style="yellow") for warning in summary.get("warnings", ())]
    return Group(*parts)


def _to_rich(table: tables.TextTable) -> rich_table.Table:
    rendered = rich_table.Table(title=Text(table.caption), show_header=bool(table.headings))
    for column in range(len(table.rows[0])):
        heading = table.headings[column] if table.headings else ""
        rendered.add_column(heading, justify="left" if column < table.text_columns else "right")
    for row in table.rows:
        rendered.add_row(*map(Text, row))  # Text keeps names from being parsed as markup
    return rendered
