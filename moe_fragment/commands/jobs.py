"""`moe-fragment jobs`: write SkyPilot tasks and Kubernetes manifests."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from moe_fragment.commands import Json, Overrides, print_json, print_warnings, shipped_or_file
from moe_fragment.commands.script import Script, with_script

if TYPE_CHECKING:
    from moe_fragment.settings.recipe import Recipe


def jobs(
    recipe: Annotated[
        Path,
        typer.Argument(
            metavar="RECIPE",
            help="The run's YAML config: a training recipe or, with --script, only the fleet settings.",
            autocompletion=shipped_or_file("recipe"),
        ),
    ],
    overrides: Overrides = None,
    platform: Annotated[
        Literal["skypilot", "kubernetes"] | None,
        typer.Option(
            help="Where to run the clusters that have neither start.skypilot nor start.kubernetes in the "
            "topology. Default: you run `moe-fragment join` for those."
        ),
    ] = None,
    image: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="Container image for Kubernetes, built from the package's Dockerfile. A cluster's "
            "start.kubernetes.image takes precedence.",
        ),
    ] = None,
    source: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            help="Checkout of moe_fragment that SkyPilot uploads and installs. Default: the one that this "
            "command was installed from.",
        ),
    ] = None,
    out: Annotated[
        Path | None, typer.Option(metavar="DIR", help="Directory for the files. Default: jobs/NAME.")
    ] = None,
    as_json: Json = False,
    script: Script = None,
) -> None:
    """Write a SkyPilot task or Kubernetes manifest for each cluster.

    Each job runs `moe-fragment join`, and is restarted after a preemption. This command starts nothing; it prints the
    commands that do. The files contain no secrets.

    \b
      moe-fragment jobs recipe.yaml --platform skypilot
      moe-fragment jobs recipe.yaml --platform kubernetes --image me/moe:1
      moe-fragment jobs fleet.yaml --script train.py -- --lr 3e-4
    """
    from moe_fragment.launch.platforms.jobs import write_jobs

    outcome = write_jobs(
        recipe,
        with_script(overrides, script),
        platform=platform,
        image=image,
        source=source,
        out=out,
        estimate_disk_bytes=_estimate_disk_bytes,
    )
    if as_json:
        print_json(outcome)
    else:
        print(f"wrote {outcome['directory']}; export {', '.join(outcome['secrets'])}, then run:")
        for command in outcome["commands"]:
            print(f"  {command}")
    print_warnings(outcome["warnings"])


def _estimate_disk_bytes(recipe: Recipe) -> dict[str, float]:
    """Import torch only if a disk has to be sized."""
    from moe_fragment.train.preflight.disk_space import estimate_disk_bytes

    return estimate_disk_bytes(recipe)
