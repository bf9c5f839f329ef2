"""`moe-fragment collect`: copy the results of remote clusters to this machine."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from moe_fragment.commands import Json, Overrides, Quiet, print_json, print_warnings, shipped_or_file
from moe_fragment.commands.export import best_export_command
from moe_fragment.commands.script import Script, with_script


def collect(
    recipe: Annotated[
        Path,
        typer.Argument(
            metavar="RECIPE",
            help="The run's YAML config, as it was passed to `moe-fragment launch`, or its run directory.",
            autocompletion=shipped_or_file("recipe"),
        ),
    ],
    overrides: Overrides = None,
    step: Annotated[
        int | None,
        typer.Option(metavar="STEP", help="Checkpoint to copy. Default: the newest; `status` lists them."),
    ] = None,
    as_json: Json = False,
    quiet: Quiet = False,
    script: Script = None,
) -> None:
    """Copy logs and a checkpoint from remote clusters.

    Fetches over ssh what `export` needs. The run may still be training. Files that are already here are skipped.

    \b
      moe-fragment collect recipe.yaml
    """
    from moe_fragment.launch.remote.collect import collect as start
    from moe_fragment.run_directory import LAUNCHED_CONFIG
    from moe_fragment.settings.recipe import load_config
    from moe_fragment.units import format_size

    if (recipe / LAUNCHED_CONFIG).is_file():
        recipe = recipe / LAUNCHED_CONFIG
    config = load_config(recipe, with_script(overrides, script))
    outcome = start(config, step=step, quiet=quiet)
    if as_json:
        print_json(outcome)
    else:
        run = outcome["run_dir"]
        print(f"copied {format_size(outcome['bytes'])} of {len(outcome['clusters'])} clusters to {run}")
        if not outcome["step"]:
            print("the clusters have no checkpoint in common yet")
        elif not config.script:
            print(f"next: {best_export_command(run, saves_best=config.train.saves_best and step is None)}")
    print_warnings(outcome["warnings"])
