"""Arguments, options and helpers shared by the `moe-fragment` commands."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Annotated, Any

import typer

from moe_fragment.shipped import Kind, shipped

Detach = Annotated[
    bool, typer.Option("--detach", help="Run in the background. Rerun without --detach to see progress.")
]
Json = Annotated[bool, typer.Option("--json", help="Print one JSON object on standard output.")]
Overrides = Annotated[
    list[str] | None,
    typer.Argument(metavar="FIELD=VALUE", help="Config overrides by dotted name, such as train.steps=100."),
]
ParentPid = Annotated[
    int | None,
    typer.Option(
        "--parent-pid",
        "--end-with",
        metavar="PID",
        help="Stop the run when the local process with this PID exits.",
    ),
]
Quiet = Annotated[bool, typer.Option("--quiet", help="Do not show progress.")]


class Interrupted(Exception):
    """Ctrl-C has ended a command that has nothing to resume. The message says what goes on without it."""


def print_json(value: Any) -> None:
    """Print a command's result as JSON on standard output."""
    print(json.dumps(value, indent=2, default=str), flush=True)


def print_warnings(warnings: Iterable[str]) -> None:
    """Print warnings on standard error, after all standard output. Call this last, also with --json or --quiet."""
    sys.stdout.flush()
    for warning in warnings:
        print(f"warning: {warning}", file=sys.stderr)


def shipped_or_file(kind: Kind) -> Callable[[str], list[str]]:
    """Return a shell completion function for the names of the configuration files bundled with this package.

    `kind` selects the type of file, such as "recipe". If no name matches, the shell completes file paths instead.
    """

    def complete(incomplete: str) -> list[str]:  # typer requires this parameter name
        return [name for name in shipped(kind) if name.startswith(incomplete)]

    return complete


def run_directories(incomplete: str) -> list[str]:
    """Return the directories in `runs` that match a prefix, for shell completion."""
    return [str(path) for path in sorted(Path("runs").glob("*/")) if str(path).startswith(incomplete)]


LaunchedRecipe = Annotated[
    Path,
    typer.Argument(
        metavar="RECIPE",
        help="The run's YAML config, as it was passed to `moe-fragment launch`.",
        autocompletion=shipped_or_file("recipe"),
    ),
]
Run = Annotated[
    list[Path],
    typer.Argument(
        metavar="RUN",
        help="Run directory, several clusters' directories of one run, or the run's address in remote storage.",
        autocompletion=run_directories,
    ),
]
RunLocation = Annotated[
    str,
    typer.Argument(
        metavar="RUN",
        help="Run directory, or the run's address in remote storage.",
        autocompletion=run_directories,
    ),
]
