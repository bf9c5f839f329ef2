"""`moe-fragment cooldown`: decay the learning rate from a checkpoint, in a branch of the run."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from moe_fragment.commands import Detach, Json, Overrides, Quiet, print_json, shipped_or_file
from moe_fragment.commands.export import path_argument
from moe_fragment.commands.launch import launch

if TYPE_CHECKING:
    from moe_fragment.settings.recipe import Recipe


def cooldown(
    recipe: Annotated[
        Path,
        typer.Argument(
            metavar="RUN",
            help="The run's recipe, as it was passed to `moe-fragment launch`, its run directory, or its address in a "
            "bucket.",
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
    detach: Detach = False,
) -> None:
    """Finish a model early by decaying its learning rate.

    The cool-down is a new run, NAME-cooldown-STEP, which keeps the optimizer state and the data position. The original
    run can still be resumed. Overrides, such as other data, other hosts or a longer context, apply to the cool-down;
    `name`, `out` and `train.remote_storage` also locate the original run.

    \b
      moe-fragment cooldown my-run
      moe-fragment cooldown my-run --step 20000 data.domains.books.weight=5
      moe-fragment cooldown s3://mine/my-run data.sequence_length=8192
    """
    from moe_fragment.launch import attach
    from moe_fragment.run_directory import lock_holder
    from moe_fragment.starter.cooldown import plan_cooldown, write_cooldown
    from moe_fragment.starter.trained_run import TrainedRun

    overrides = overrides or []
    run = TrainedRun(recipe, overrides)
    if step is None and not write_only and lock_holder(run.recipe.run_directory) is not None:
        plan_cooldown(run, None, steps)  # An invalid override must not stop the run.
        attach.stop(run.recipe, quiet=quiet or as_json)
        run = TrainedRun(recipe, overrides)
    branch = plan_cooldown(run, step, steps)
    path = write_cooldown(branch)
    if branch.data.sequence_length != run.trained.data.sequence_length and not quiet:
        sys.stderr.write(f"a step has {_describe_batch(branch)}, instead of {_describe_batch(run.trained)}\n")
    command = shlex.join(["moe-fragment", "launch", path_argument(path)])
    if write_only and as_json:
        print_json({"recipe": path})
    elif write_only:
        print(f"wrote {path}\nnext: {command}")
    else:
        if not quiet:
            sys.stderr.write(f"wrote {path}; if the cool-down is interrupted, resume it with `{command}`\n")
        launch(path, None, as_json, quiet, detach=detach)


def _describe_batch(recipe: Recipe) -> str:
    return f"{recipe.train.global_batch_size:,} sequences of {recipe.data.sequence_length:,} tokens"
