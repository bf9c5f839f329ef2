"""`moe-fragment profile`: benchmark a fleet and record the results in its topology."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from moe_fragment.commands import Json, Overrides, Quiet, print_json, shipped_or_file


def profile(
    recipe: Annotated[
        Path,
        typer.Argument(
            metavar="RECIPE",
            help="The recipe whose model and topology to benchmark.",
            autocompletion=shipped_or_file("recipe"),
        ),
    ],
    overrides: Overrides = None,
    write: Annotated[
        bool,
        typer.Option("--write", help="Write the results into the topology file, keeping its comments."),
    ] = False,
    as_json: Json = False,
    quiet: Quiet = False,
) -> None:
    """Benchmark a fleet's compute and network for the planner.

    Starts the clusters as `launch` does and measures a few training steps, matmul throughput, the network inside each
    cluster, and every link in both directions. `plan` prefers these results to its hardware catalogue. To
    record a running job with the PyTorch profiler, use `trace`.

    \b
      moe-fragment profile recipe.yaml topology=fleet.yaml --write
      moe-fragment plan recipe.yaml topology=fleet.yaml
    """
    from moe_fragment.launch.profile import measure_fleet, write_into
    from moe_fragment.schema import dump_yaml

    measured, file = measure_fleet(recipe, overrides or [], quiet=quiet)
    if write:
        write_into(file, measured)
    if as_json:
        print_json(measured.to_dict())
    elif write:
        print(f"wrote the measurements to {file}")
    else:
        print(dump_yaml(measured.to_dict()), end="")
