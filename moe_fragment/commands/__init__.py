"""What the commands of `moe-fragment` share; the long ones have a module of their own here."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any

import typer

from moe_fragment.shipped import Kind, shipped

Json = Annotated[bool, typer.Option("--json", help="Print one JSON object on standard output.")]
Overrides = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="FIELD=VALUE", help="Changes to the recipe by dotted name, such as train.steps=100."
    ),
]
Owner = Annotated[
    int | None,
    typer.Option("--end-with", metavar="PID", help="End the run when this process of this machine is gone."),
]
Quiet = Annotated[bool, typer.Option("--quiet", help="No progress bar.")]


def print_json(value: Any) -> None:
    """The machine-readable answer of a command."""
    print(json.dumps(value, indent=2, default=str), flush=True)


def shipped_or_file(kind: Kind) -> Callable[[str], list[str]]:
    """What completes the name of a shipped file; where none begins like that, the shell completes files."""

    def complete(incomplete: str) -> list[str]:  # typer looks at the name
        return [name for name in shipped(kind) if name.startswith(incomplete)]

    return complete


def run_directories(incomplete: str) -> list[str]:
    """What completes a run directory: those in `runs`."""
    return [str(path) for path in sorted(Path("runs").glob("*/")) if str(path).startswith(incomplete)]


Run = Annotated[
    list[Path],
    typer.Argument(
        metavar="RUN",
        help="Run directory, or several clusters' directories of one run.",
        autocompletion=run_directories,
    ),
]
