"""`moe-fragment place`. Heavy imports happen inside, so that `--help` is immediate."""

from __future__ import annotations

import json
import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from moe_fragment.commands import Json, Run, print_json

if TYPE_CHECKING:
    from moe_fragment.planning.placement import CopyCost


def place(
    run: Run,
    write: Annotated[
        Path | None, typer.Option(metavar="FILE.json", help="Write the placement, for `launch` to take.")
    ] = None,
    copies: Annotated[
        str | None,
        typer.Option(
            metavar="SIZE",
            help="Memory of each rank, such as 4GB, that copies of busy experts may take; default none.",
        ),
    ] = None,
    verbose: Annotated[bool, typer.Option("--verbose", help="Show each layer.")] = False,
    as_json: Json = False,
) -> None:
    """Find experts a better cluster, from what a run's routers did.

    Experts go where the tokens are that choose them, and to others that are chosen with them: a token crosses once for
    all its experts in a cluster. Each cluster keeps its number of experts, and about its part of the work.

    Stop the run, write the placement, and launch it again: experts move with their optimizer state.

    \b
      moe-fragment place runs/my-run --write placement.json
      moe-fragment launch my-run placement=placement.json
    """
    from moe_fragment.planning.placement.render import as_json as to_json
    from moe_fragment.planning.placement.render import print_proposal
    from moe_fragment.planning.search.recipe_writer import new_file
    from moe_fragment.units import parse_size
    from moe_fragment.viz.data.placement import proposal_for
    from moe_fragment.viz.run import Run

    target = None if write is None else new_file(write)
    found = Run(run)
    if copies is None or found.recipe.get("chain") is not None:
        proposal = proposal_for(found)
    else:
        budget, recipe = parse_size(copies), found.log.directories[0] / "recipe.yaml"
        proposal = proposal_for(found, budget_bytes=budget, cost=_cost(recipe))
    if target is not None:
        target.write_text(json.dumps(proposal.proposed.placement.to_dict()) + "\n", encoding="utf-8")
    if as_json:
        print_json({"run": found.log.paths[0], **to_json(proposal), "written": target})
        return
    print_proposal(proposal, verbose=verbose)
    if target is not None:
        from moe_fragment.schema import dump_yaml

        print(
            "next: add to your launch command:",
            shlex.quote(f"placement={dump_yaml(str(target), one_line=True)}"),
        )


def _cost(path: Path) -> CopyCost:
    """What a copy of an expert takes in a run of this recipe."""
    from moe_fragment.import_speedup import heavy_imports

    with heavy_imports():
        from moe_fragment.settings.recipe import Recipe
        from moe_fragment.train.preflight.replica_cost import copy_cost

    return copy_cost(Recipe.load(path))
