"""Says what the loss of a site or of its disk would cost a run whose experts are pinned to several sites."""

from __future__ import annotations

import math
import shlex
from collections.abc import Iterator

from moe_fragment.planning.cost_model.checkpoint_size import backup_bytes
from moe_fragment.planning.cost_model.checkpoint_traffic import backup_duration_s
from moe_fragment.planning.cost_model.checkpoints import interval_steps, save_s
from moe_fragment.planning.cost_model.cluster_loss import backup_partner
from moe_fragment.planning.search.result import PlanRow
from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe
from moe_fragment.starter.proposal import Proposal
from moe_fragment.train.preflight.failure_forecast import forecast_failures
from moe_fragment.train.preflight.planned_recipe import written_fields
from moe_fragment.train.preflight.planner_inputs import fleet_from_recipe
from moe_fragment.train.preflight.review import predict_recipe, small_fix
from moe_fragment.units import format_duration, format_size


def site_loss_lines(proposal: Proposal) -> Iterator[str]:
    """Yield the lines of `init`'s summary about an absent site, a retired one, and a lost disk."""
    recipe = proposal.recipe
    row = proposal.row
    if row is None or not _has_separate_experts(recipe, row):
        return
    yield f"outage  {_describe_outage(recipe, row)}"
    if retirement := _describe_retirement(recipe, row):
        yield f"retire  {retirement}"
    if _backed_up_sites(row):
        yield f"disk    {_describe_lost_disk(recipe, row, is_timed=not proposal.unknown_speeds)}"


def bucket_advice(proposal: Proposal) -> Iterator[str]:
    """Yield the advice to use a bucket, if trained experts would otherwise be only on the sites' disks."""
    recipe = proposal.recipe
    row = proposal.row
    if row is None or recipe.train.remote_storage is not None:
        return
    if _has_separate_experts(recipe, row) and _backed_up_sites(row):
        risk = "two disks at once" if row.job.backup_bandwidth_fraction else "a disk"
        milestones = ", and the milestones if any is lost" if recipe.train.keep_milestones else ""
        yield f"a bucket would keep the experts if the run loses {risk}{milestones}; add to init --bucket URL"


def _has_separate_experts(recipe: Recipe, row: PlanRow) -> bool:
    return len(row.clusters) > 1 and any(row.candidate.pinned) and not recipe.fleet().is_local


def _backed_up_sites(row: PlanRow) -> dict[int, float]:
    """Return the size of the backup of each site that trains experts alone."""
    sizes = {
        index: backup_bytes(row.job, row.fleet, row.candidate, index) for index in range(len(row.clusters))
    }
    return {index: size for index, size in sizes.items() if size > 0}


def _describe_outage(recipe: Recipe, row: PlanRow) -> str:
    losses = forecast_failures(recipe, row.job, row.fleet, row.candidate).losses
    if halting := [name for name, loss in losses.items() if loss.halts_progress]:
        loss = losses[halting[0]]
        fix = f"; {loss.fix}" if loss.fix else ""
        return f"if {halting[0] if len(halting) < len(losses) else 'a site'} is away, {loss.description}{fix}"
    return "if a site is away, the others continue, but its experts do not learn"


def _describe_retirement(recipe: Recipe, row: PlanRow) -> str:
    """Say whether the other sites could train all experts. The result is empty if that cannot be predicted."""
    topology = recipe.fleet()
    if any(cluster.accelerator == "cpu" for cluster in topology.clusters) or recipe.fixed_clusters_reason:
        return ""
    largest = max(row.fleet.sites, key=lambda site: site.ranks * site.memory_bytes).name
    others = [name for name in topology.names if name != largest]
    fields = written_fields(recipe) | {"topology": topology.only(others).to_dict()}
    for section, field in (("train", "shares"), ("placement", "capacities")):
        if isinstance(by_cluster := fields.get(section, {}).get(field), dict):
            by_cluster.pop(largest, None)
    try:
        smaller = Recipe.from_dict(fields)
        fleet, _ = fleet_from_recipe(smaller, row.job)
        remaining = predict_recipe(smaller, row.job, fleet)
    except ConfigError:  # Other fields name that cluster, as a manual placement does.
        return ""
    usage = zip(fleet.sites, remaining.prediction.memory, strict=True)
    site, used = max(usage, key=lambda each: each[1].total / each[0].memory_bytes)
    memory = f"{format_size(used.total)} of {format_size(site.memory_bytes)} per rank without {largest}"
    sites = f"{len(others)} of the {len(topology.names)} sites"
    if not remaining.too_full:
        return f"{sites} would hold the model ({memory})"
    fix = small_fix(smaller, row.job, fleet, remaining, lambda _, trial: not trial.too_full)
    condition = f", except with {shlex.join(fix)}" if fix else ""
    return f"{sites} would not hold the model ({memory}){condition}"


def _describe_lost_disk(recipe: Recipe, row: PlanRow, *, is_timed: bool) -> str:
    if recipe.train.remote_storage is not None:
        return "a lost disk costs its site's experts the steps since their last upload to the bucket"
    if not row.job.backup_bandwidth_fraction:
        return "a lost disk loses its site's experts, because they have no backup"
    sizes = _backed_up_sites(row)
    is_periodic = is_timed and row.job.saves_periodically
    cost = f"up to {format_duration(_backup_age_s(row))} of training" if is_periodic else "their latest steps"
    milestones = ", and the run its milestones" if recipe.train.keep_milestones else ""
    backup = f"another site has their backup of {format_size(max(sizes.values()))}"
    return f"a lost disk costs its site's experts {cost} ({backup}){milestones}"


def _backup_age_s(row: PlanRow) -> float:
    """Return the age that the newest complete backup reaches just before the next one arrives."""
    job = row.job
    fleet = row.fleet
    step_s = row.prediction.step_s
    interval_s = step_s * interval_steps(job, fleet, row.candidate, step_s)
    transfers_s = []
    for index, size in _backed_up_sites(row).items():
        path = fleet.paths[index, backup_partner(index, len(fleet.sites))]
        transfers_s.append(backup_duration_s(job, path, size))
    transfer_s = max(transfers_s)
    age_s = max(interval_s, transfer_s) + save_s(job, fleet, row.candidate) + transfer_s
    return min(60.0 * math.ceil(age_s / 60), row.duration_s)
