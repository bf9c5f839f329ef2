"""Describe what the traffic of a recipe costs as it is written, before anything is rented."""

from __future__ import annotations

from moe_fragment.planning.cost_model.checkpoint_traffic import economic_interval_s
from moe_fragment.planning.cost_model.checkpoints import automatic_interval_s
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.advice import describe_checkpoint_traffic
from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.preflight.planner_inputs import fleet_from_recipe
from moe_fragment.train.preflight.review import predict_recipe
from moe_fragment.units import exact_duration

_NOTABLE_SAVING = 2.0
"""A longer interval is suggested if it divides the traffic of checkpoints by this factor."""


def describe_traffic_cost(recipe: Recipe, job: Job) -> list[str]:
    """Return notes on the price of all traffic and on that of checkpoints. `job` is the recipe's workload."""
    fleet, unknown_speeds = fleet_from_recipe(recipe, job)
    if not any(site.to_bucket for site in fleet.sites) and not any(
        p.usd_per_gb for p in fleet.paths.values()
    ):
        return []
    row = predict_recipe(recipe, job, fleet)
    if unknown_speeds:
        return [*filter(None, [describe_checkpoint_traffic(row, is_timed=False)])]
    if job.checkpoint_every is None and job.checkpoint_interval_s is None:
        row = row.with_job(checkpoint_interval_s=automatic_interval_s(row.job, row.prediction.step_s))
    notes = []
    if row.traffic_usd_per_hour:
        cost = f"{row.traffic_usd_per_hour:,.2f} USD per hour"
        if row.job.tokens is not None:
            cost += f", or {row.traffic_usd_per_hour * row.duration_s / 3600:,.2f} USD for the whole run"
        notes.append(f"traffic is predicted to cost {cost}")
    if checkpoints := describe_checkpoint_traffic(row):
        notes.append(checkpoints)
        interval_s = economic_interval_s(row.job, fleet, row.candidate)
        rarer = row.with_job(checkpoint_every=None, checkpoint_interval_s=interval_s)
        if row.checkpoints_per_hour >= _NOTABLE_SAVING * rarer.checkpoints_per_hour:
            steps = "train.checkpoint_every=0 " if job.checkpoint_every else ""
            interval = exact_duration(round(interval_s)).replace(" ", "")
            overrides = f"{steps}train.checkpoint_interval={interval}"
            notes.append(f"to balance that against the work that a failure loses, add {overrides}")
    return notes
