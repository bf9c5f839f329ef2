"""`moe-fragment rollback`: return to an earlier step, and skip the batches that caused a loss spike."""

from __future__ import annotations

import re
from typing import Annotated

import typer

from moe_fragment.commands import Detach, Json, LaunchedRecipe, Overrides, Quiet
from moe_fragment.commands.launch import launch


def rollback(
    recipe: LaunchedRecipe,
    overrides: Overrides = None,
    step: Annotated[
        int | None,
        typer.Option(
            "--step",
            metavar="STEP",
            min=1,
            help="Return to this step, one of those that `status` lists. Default: the newest healthy one before "
            "the skipped batches.",
        ),
    ] = None,
    skip: Annotated[
        str | None,
        typer.Option(metavar="FIRST-LAST", help="Do not train on the batches of these steps again."),
    ] = None,
    detach: Detach = False,
    as_json: Json = False,
    quiet: Quiet = False,
) -> None:
    """Return a run to an earlier step, and train on from there.

    A running launch is stopped first. Newer checkpoints are set aside, and --step can return to them. Pass the same
    overrides as to `launch`.

    \b
      moe-fragment rollback my-run --skip 20100-20400
      moe-fragment rollback my-run --step 19200 train.learning_rate=2e-4
    """
    from moe_fragment.launch import attach
    from moe_fragment.launch.rollback import rollback_overrides
    from moe_fragment.run_directory import LAUNCHED_CONFIG, lock_holder
    from moe_fragment.settings.recipe import load_config

    if step is None and skip is None:
        raise typer.BadParameter("give --step, --skip or both")
    batches = None if skip is None else _parse_range(skip)
    overrides = overrides or []
    config = load_config(recipe, overrides)
    changes = rollback_overrides(config, step, batches)
    changed = load_config(recipe, [*overrides, *changes])  # An invalid request must not stop the run.
    is_repeated = changed.is_in(config.run_directory / LAUNCHED_CONFIG)
    if lock_holder(config.run_directory) is not None and not is_repeated:
        attach.stop(config, quiet=quiet or as_json)
        changes = rollback_overrides(config, step, batches)  # The last save may have replaced that step.
    launch(recipe, [*overrides, *changes], as_json, quiet, detach=detach)


def _parse_range(text: str) -> tuple[int, int]:
    match = re.fullmatch(r"([0-9]{1,12})(?:-([0-9]{1,12}))?", text.replace(",", ""))
    if match is None or not 1 <= int(match[1]) <= int(match[2] or match[1]):
        raise typer.BadParameter(f"expected steps such as 2100-2400, got {text!r}", param_hint="--skip")
    return int(match[1]), int(match[2] or match[1])
