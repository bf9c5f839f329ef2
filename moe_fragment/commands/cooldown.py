"""`moe-fragment cooldown`: decay the learning rate from a checkpoint, in a branch of the run."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path
from typing import Annotated

import typer

from moe_fragment.commands import Json, Overrides, Quiet, print_json, shipped_or_file
from moe_fragment.commands.export import path_argument
from moe_fragment.commands.launch import launch


def cooldown(
    recipe: Annotated[
        Path,
        typer.Argument(
            metavar="RECIPE",
            help="The run's YAML config, as it was passed to `moe-fragment launch`.",
            autocompletion=shipped_or_file("recipe"),
        ),
    ],
    overrides: Overrides = None,
    step: Annotated[
        int | None,
        typer.Option(
            "--step",
            metavar="STEP",
            min=1,
            help="Start from this step, one of those that `status` lists, and let the run go on. Default: stop the "
            "run, and start from its last step.",
        ),
    ] = None,
    steps: Annotated[
        int | None,
        typer.Option(
            metavar="N", min=1, help="Length of the cool-down. Default: a quarter of the steps so far."
        ),
    ] = None,
    write_only: Annotated[
        bool,
        typer.Option(
            "--write-only", help="Only write the cool-down's recipe. Nothing is stopped or started."
        ),
    ] = False,
    as_json: Json = False,
    quiet: Quiet = False,
) -> None:
    """Finish a model early by decaying its learning rate.

    The cool-down is a new run, NAME-cooldown-STEP, which keeps the optimizer state and the data position. The original
    run can still be resumed. Overrides, such as other data or hosts, apply to the cool-down; `name` and `out` also
    locate the original run.

    \b
      moe-fragment cooldown my-run
      moe-fragment cooldown my-run --step 20000 data.domains.books.weight=5
    """
    from moe_fragment.launch import attach
    from moe_fragment.run_directory import lock_holder
    from moe_fragment.starter.cooldown import load_trained_recipe, plan_cooldown, write_cooldown

    overrides = overrides or []
    parent = load_trained_recipe(recipe, overrides)
    if step is None and not write_only and lock_holder(parent.run_directory) is not None:
        plan_cooldown(recipe, overrides, None, steps)  # An invalid override must not stop the run.
        attach.stop(parent, quiet=quiet or as_json)
    path = write_cooldown(plan_cooldown(recipe, overrides, step, steps))
    command = shlex.join(["moe-fragment", "launch", path_argument(path)])
    if write_only and as_json:
        print_json({"recipe": path})
    elif write_only:
        print(f"wrote {path}\nnext: {command}")
    else:
        if not quiet:
            sys.stderr.write(f"wrote {path}; if the cool-down is interrupted, resume it with `{command}`\n")
        launch(path, None, as_json, quiet)
