"""`plan --write`: saves the best plan that can be launched as a recipe."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import typer

if TYPE_CHECKING:
    from moe_fragment.planning.query import PlanQuery
    from moe_fragment.planning.search.planner import Plan
    from moe_fragment.settings.recipe import Recipe


def check_writable(path: Path, query: PlanQuery, recipe: Recipe | None) -> None:
    """Raise an error before the search if no recipe could be written to `path`."""
    from moe_fragment.planning.search.recipe_writer import new_file

    if recipe is None and query.pretrained is None:
        raise typer.BadParameter(
            "needs a RECIPE argument to start from, or --model set to a Hugging Face Hub name or model "
            "directory",
            param_hint="--write",
        )
    new_file(path)


def write_best(result: Plan, path: Path, query: PlanQuery, recipe: Recipe | None) -> None:
    """Write the best launchable plan to `path`, starting from the user's `recipe` if there is one.

    Raises:
        ConfigError: no plan meets the budget and the deadline, or no plan can be launched.
    """
    from moe_fragment.planning.search.recipe_writer import write_recipe
    from moe_fragment.schema.errors import ConfigError

    if result.best.excess > 1:
        raise ConfigError(f"{result.advice[0]}; no recipe was written")
    if result.best_launchable is None:
        reason = next(iter(result.launch_warnings), "No plan fits in memory")
        raise ConfigError(f"{reason}; no recipe was written")
    write_recipe(result.best_launchable, query.full_topology(), path, recipe, pretrained=query.pretrained)
