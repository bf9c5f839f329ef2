"""Advice about the user's own recipe, which `plan` prints with the recommended plan."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from moe_fragment.planning.job import Job
    from moe_fragment.settings.recipe import Recipe


def recipe_advice(recipe: Recipe, job: Job) -> list[str]:
    """Return notes and warnings about what happens if a cluster fails during training, and what traffic costs.

    They apply to the recipe as the user wrote it, which may differ from the recommended plan.
    """
    from moe_fragment.train.preflight.dry_run import recipe_forecast
    from moe_fragment.train.preflight.traffic_cost import describe_traffic_cost

    try:
        forecast = recipe_forecast(recipe, job)
        costs = describe_traffic_cost(recipe, job)
    except ValueError as error:  # The plans replace the recipe's placement and layout, so they remain valid.
        return [f"The recipe as written cannot run: {error}"]
    return [
        *(f"With the recipe as written, {note}" for note in forecast.notes),
        *([f"With the recipe as written, {'; '.join(costs)}"] if costs else []),
        *(f"Warning: with the recipe as written, {problem}; {fix}" for problem, fix in forecast.warnings),
    ]
