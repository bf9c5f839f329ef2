"""Summarizes what a proposed recipe will do, and what it is predicted to take."""

from __future__ import annotations

import math
from collections.abc import Iterator
from statistics import fmean
from typing import Any

from moe_fragment.data.report import FALSE_LABEL, KTO_ADVICE
from moe_fragment.launch.platforms.deployment import platform_field
from moe_fragment.planning.search.quantization import describe_quantization
from moe_fragment.planning.search.recommend import is_exact
from moe_fragment.planning.search.result import PlanRow
from moe_fragment.starter.finetune import Proposal, count_steps
from moe_fragment.starter.workload import truncated_fraction
from moe_fragment.train.preflight.review import describe_single_cluster
from moe_fragment.units import format_duration, format_size


def estimates(proposal: Proposal) -> dict[str, Any]:
    """Return the predictions that `init --json` prints. Time and cost exclude startup, and are None if unknown."""
    row = proposal.row
    if row is None:
        return {}
    steps = count_steps(proposal.recipe, row)
    time_s = None
    cost_usd = None
    if steps is not None and not proposal.unknown_speeds:
        time_s = steps * row.tokens_per_step / row.tokens_per_s
        cost_usd = None if row.usd_per_hour is None else row.usd_per_hour * time_s / 3600
    memory = [used.resident if used.unified else used.total for used in row.prediction.memory]
    return {
        "steps": steps,
        "is_exact": is_exact(row.candidate),
        "expert_quantization": proposal.recipe.model.expert_quantization,
        "time_s": time_s,
        "cost_usd": cost_usd,
        "memory_bytes": dict(zip(row.clusters, memory, strict=True)),
    }


def summary_lines(proposal: Proposal) -> Iterator[str]:
    """Yield the data's size, the plan, and its memory, time and cost. Yields nothing for an unplanned recipe."""
    row = proposal.row
    sample = proposal.sample
    if row is None or sample is None:
        return
    figures = estimates(proposal)
    rows = "" if sample.rows is None else f"about {sample.rows:,} "
    kind = "examples" if sample.is_examples else "documents"
    unit = "sequences"
    if proposal.recipe.data.has_pairs:
        kind = "preference pairs for DPO, with two sequences"
        unit = "pairs"
    yield f"data    {rows}{kind} of {fmean(sample.lengths):,.0f} tokens on average"
    yield f"mode    {row.method}, {row.placement} ({'exact' if figures['is_exact'] else 'not exact'})"
    if loss := row.penalty.describe():
        yield f"loss    against exact training: {loss}"
    yield f"layout  {row.inside}"
    if quantization := describe_quantization(row.job):
        yield f"weights {quantization}"
    for cluster, site in zip(proposal.recipe.fleet().clusters, row.fleet.sites, strict=True):
        used = format_size(figures["memory_bytes"][site.name])
        if cluster.accelerator != "cpu" and math.isfinite(site.memory_bytes):
            used += f" of {format_size(site.memory_bytes)}"
        yield f"memory  {used} per rank on {site.name} ({site.ranks} x {site.accelerator})"
    if figures["steps"] is not None:
        yield f"steps   about {figures['steps']:,}, of {proposal.recipe.train.batch:,} {unit} each"
    if proposal.unknown_speeds:
        yield f"time    not predicted: the speed of {' and '.join(proposal.unknown_speeds)} is unknown"
    elif figures["time_s"] is not None:
        yield f"time    about {format_duration(figures['time_s'])}, plus startup and download"
    if figures["cost_usd"] is not None:
        yield f"cost    about {figures['cost_usd']:,.2f} USD for that time ({_describe_prices(row)})"


def _describe_prices(row: PlanRow) -> str:
    rent = sum(site.ranks * (site.usd_per_hour or 0.0) for site in row.fleet.sites)
    traffic = " and traffic" if (row.usd_per_hour or 0.0) > rent else ""
    return f"GPUs at {rent:,.2f} USD per hour{traffic}"


def summary_notes(proposal: Proposal) -> Iterator[str]:
    """Yield what would be better than this recipe, and what the user must do before launching it."""
    row = proposal.row
    better = describe_single_cluster(row, proposal.alone) if row is not None else ""
    if better and not proposal.unknown_speeds:
        yield better[0].lower() + better[1:]
    clusters = proposal.recipe.fleet().clusters
    if not proposal.unknown_speeds and any(cluster.region for cluster in clusters):
        yield "default prices are the lowest listed by any provider; large clouds charge several times as much"
    if remote := [
        cluster.name for cluster in clusters if not cluster.is_local and not cluster.is_on_platform
    ]:
        yield f"install the package on {' and '.join(remote)}, and copy the data to the same path there"


def summary_warnings(proposal: Proposal) -> Iterator[str]:
    """Yield the proposal's warnings, the volumes that it lacks, and the data that it would not train on."""
    yield from proposal.warnings
    for cluster in proposal.recipe.fleet().clusters:
        job = cluster.start.platform if cluster.start else None
        if job is not None and job.nodes > 1 and job.volume is None:
            yield (
                f"the {job.nodes} nodes of cluster {cluster.name} need a shared file system; create a ReadWriteMany "
                f"volume, and set {platform_field(cluster).removeprefix('topology.')}.volume in topology.yaml"
            )
    if proposal.sample is not None:
        yield from proposal.sample.report.lines()
        if FALSE_LABEL in proposal.sample.report.counts:
            yield f"this recipe fine-tunes only on the desirable answers; {KTO_ADVICE}"
    length = proposal.recipe.data.sequence_length
    if proposal.sample is not None and (fraction := truncated_fraction(proposal.sample, length)):
        yield f"{fraction:.2%} of the sampled examples are truncated to data.sequence_length, {length:,} tokens"
