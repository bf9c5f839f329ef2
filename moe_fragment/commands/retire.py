"""`moe-fragment retire`: continue a run without a cluster, or with other machines in its place."""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from moe_fragment.commands import Detach, Json, LaunchedRecipe, Overrides, Quiet
from moe_fragment.commands.launch import launch


def retire(
    recipe: LaunchedRecipe,
    cluster: Annotated[str, typer.Argument(metavar="CLUSTER", help="The cluster's name in the topology.")],
    overrides: Overrides = None,
    replace_with: Annotated[
        str | None,
        typer.Option(metavar="HOST[,HOST]", help="Keep the cluster, and move it to these ssh hosts."),
    ] = None,
    from_backup: Annotated[
        bool,
        typer.Option(
            "--from-backup",
            help="Its machines are gone. Its experts lose the steps since their latest backup or upload.",
        ),
    ] = False,
    detach: Detach = False,
    as_json: Json = False,
    quiet: Quiet = False,
) -> None:
    """Remove a cluster from a run, or replace its machines.

    The cluster hands its experts over, the topology and the recipe are edited, and the run continues. Pass the same
    overrides as to `launch`. After an interruption, repeat the command.

    \b
      moe-fragment retire my-run east
      moe-fragment retire my-run east --replace-with gpu-7 --from-backup
    """
    from moe_fragment.launch import retirement

    request = retirement.Retirement(
        recipe=recipe,
        overrides=overrides or [],
        cluster=cluster,
        hosts=() if replace_with is None else replace_with.split(","),
        from_backup=from_backup,
    )

    def report(message: str) -> None:
        if not quiet:
            sys.stderr.write(f"{message}\n")

    changes = retirement.retire(request, quiet=quiet or as_json, report=report)
    launch(recipe, changes, as_json, quiet, detach=detach)
