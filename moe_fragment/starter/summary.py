"""Summarizes what a proposed recipe will do, and what it is predicted to take."""

from __future__ import annotations

import math
import os
import shlex
from collections.abc import Iterator
from dataclasses import asdict
from statistics import fmean
from typing import Any

from moe_fragment.building.initial_adapter import with_adapter_settings
from moe_fragment.data.lengths import LengthSample
from moe_fragment.data.report import FALSE_LABEL, KTO_ADVICE
from moe_fragment.launch.platforms.deployment import platform_field
from moe_fragment.launch.platforms.lookup import platform_of
from moe_fragment.planning.bucket_location import bucket_neighbor
from moe_fragment.planning.cost_model.outer_state import quantizes_gradients
from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.planning.cost_model.wire_bytes import bits_per_parameter
from moe_fragment.planning.search.advice import describe_checkpoint_traffic
from moe_fragment.planning.search.loss_penalty import Penalty
from moe_fragment.planning.search.quantization import describe_quantization
from moe_fragment.planning.search.recommend import is_exact
from moe_fragment.planning.search.result import PlanRow
from moe_fragment.prose import join_names
from moe_fragment.starter.alternatives import Alternative
from moe_fragment.starter.datasets import describe_corpora
from moe_fragment.starter.evaluation_cost import dispatch_s, generated_token_s
from moe_fragment.starter.long_run import describe_milestones
from moe_fragment.starter.proposal import Proposal, count_steps
from moe_fragment.starter.request import LAYOUT_SECTIONS
from moe_fragment.starter.servers import describe_servers
from moe_fragment.starter.site_loss import bucket_advice, site_loss_lines
from moe_fragment.starter.validation import evaluated_sequences, predicted_fraction
from moe_fragment.starter.workload import truncated_fraction
from moe_fragment.train.preflight.review import describe_single_cluster
from moe_fragment.train.sampling import can_generate
from moe_fragment.units import format_count, format_duration, format_size

_NOTABLE_EVALUATION_S = 10.0


def estimates(proposal: Proposal) -> dict[str, Any]:
    """Return the predictions that `init --json` prints. Time and cost exclude startup, and are None if unknown."""
    row = proposal.row
    if row is None:
        return {}
    steps = count_steps(proposal.recipe, row)
    time_s = None
    rent_usd = None
    traffic_usd = None
    checkpoint_usd = None
    if steps is not None and not proposal.unknown_speeds:
        time_s = steps * row.tokens_per_step / row.tokens_per_s
        traffic_usd = row.traffic_usd_per_hour * time_s / 3600
        checkpoint_usd = row.checkpoint_usd_per_hour * time_s / 3600
        if row.rent_usd_per_hour is not None:
            rent_usd = row.rent_usd_per_hour * time_s / 3600
    lora = with_adapter_settings(proposal.recipe, proposal.recipe.model).lora
    memory = [used.resident if used.unified else used.total for used in row.prediction.memory]
    counts = count(row.job.model)
    rounds_tokens = row.candidate.sends_tokens and row.job.dispatch_quantization != "none"
    return {
        "steps": steps,
        "parameters": counts.total,
        "active_parameters": counts.active,
        "is_exact": is_exact(row.candidate) and not rounds_tokens,
        "loss_increase": None if row.penalty.not_measured else row.penalty.relative,
        "expert_quantization": proposal.recipe.model.expert_quantization,
        "lora_rank": lora.r if lora else None,
        "packing": proposal.recipe.data.packing,
        "time_s": time_s,
        "cost_usd": None if rent_usd is None else rent_usd + (traffic_usd or 0.0),
        "rent_usd": rent_usd,
        "traffic_usd": traffic_usd,
        "checkpoint_usd": checkpoint_usd,
        "memory_bytes": dict(zip(row.clusters, memory, strict=True)),
        "tradeoffs": [_as_dict(proposal, option) for option in proposal.tradeoffs],
        "alternatives": [_as_dict(proposal, option) for option in proposal.alternatives],
    }


def _as_dict(proposal: Proposal, option: Alternative) -> dict[str, Any]:
    fields = asdict(option) | {"fits": option.speedup is not None}
    return fields | {"speedup": None, "saving": None} if proposal.unknown_speeds else fields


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
    if proposal.recipe.objective.uses_pairs:
        kind = f"preference pairs for {proposal.recipe.objective.title}, with two sequences"
        unit = "pairs"
    data = proposal.recipe.data
    packed = (
        f", packed into sequences of {data.sequence_length:,}" if data.packing and sample.is_examples else ""
    )
    yield f"data    {rows}{kind} of {fmean(sample.lengths):,.0f} tokens on average{packed}"
    if sample.corpora:
        yield from describe_corpora(proposal)
    if proposal.recipe.model.pretrained is None:
        sizes = f"{format_count(figures['parameters'])} parameters, {format_count(figures['active_parameters'])} active"
        yield f"model   {', '.join(filter(None, [sizes, proposal.architecture]))}"
        yield f"serves  {describe_servers(proposal.recipe)}"
    yield f"mode    {_describe_method(row)}, {row.placement} ({'exact' if figures['is_exact'] else 'not exact'})"
    if loss := _describe_loss(row.penalty):
        yield f"loss    {loss}"
    yield f"layout  {row.inside}"
    if quantization := describe_quantization(row.job):
        yield f"weights {quantization}"
    if without_bf16 := _gpus_without_bf16(proposal):
        yield f"dtype   fp32, because the {without_bf16} has no bf16; that takes up to twice the memory"
    for cluster, site in zip(proposal.recipe.fleet().clusters, row.fleet.sites, strict=True):
        used = format_size(figures["memory_bytes"][site.name])
        if cluster.accelerator != "cpu" and math.isfinite(site.memory_bytes):
            used += f" of {format_size(site.memory_bytes)}"
        yield f"memory  {used} per rank on {site.name} ({site.ranks} x {site.accelerator})"
    if figures["steps"] is not None:
        yield f"steps   about {figures['steps']:,}, of {proposal.recipe.train.global_batch_size:,} {unit} each"
    yield f"eval    {_describe_evaluation(proposal, row, sample)}"
    yield f"samples {_describe_samples(proposal, row)}"
    if traffic := describe_checkpoint_traffic(row, is_timed=not proposal.unknown_speeds):
        yield f"saves   {traffic}"
    if milestones := describe_milestones(proposal.recipe, row.job):
        yield f"keeps   {milestones}"
    yield from site_loss_lines(proposal)
    if proposal.unknown_speeds:
        yield f"time    not predicted: the speed of {join_names(proposal.unknown_speeds)} is unknown"
    elif figures["time_s"] is not None:
        yield f"time    about {format_duration(figures['time_s'])}, plus startup and download"
    if cost := _describe_cost(row, figures):
        yield f"cost    {cost}"
    for option in proposal.tradeoffs:
        yield f"trade   {option.remark}; {_describe_restoring(proposal, option)}"
    for option in sorted(proposal.alternatives, key=lambda option: option.is_harmful):
        if option.is_harmful:
            yield f"avoid   {shlex.join(option.overrides)} would be {describe_gain(option)}, but {option.remark}"
            continue
        yield f"option  {describe_gain(option)} ({option.remark}): {_describe_use(proposal, option)}"


def _describe_use(proposal: Proposal, option: Alternative) -> str:
    command = "jobs" if option.command == "launch" and _needs_jobs(proposal) else option.command
    return f"add to {command} {shlex.join(option.overrides)}"


def _describe_method(row: PlanRow) -> str:
    candidate = row.candidate
    width = bits_per_parameter(candidate.codec)
    bits = int(width) if width >= 1 else round(width, 2)  # Block scales add a fraction of a bit.
    if quantizes_gradients(candidate):
        return f"{row.method} with {bits}-bit gradients"
    if not candidate.has_local_steps or len(row.clusters) == 1:
        return row.method
    interval = "after every step" if candidate.every == 1 else f"every {candidate.every:,} steps"
    return f"{row.method} with {bits}-bit updates {interval}"


def _describe_loss(penalty: Penalty) -> str:
    """Say in one sentence what quality to expect, or nothing if it is that of exact training."""
    if penalty.not_measured:
        return f"may be higher than with exact training; it was {penalty.describe()}"
    if penalty.interval is None:
        return penalty.describe() and f"expect it to be {penalty.describe()} than with exact training"
    if not penalty.rounded:
        return f"expect about the same test loss as with exact training, as in {penalty.source}"
    return (
        f"expect about {penalty.rounded:.0%} more test loss than with exact training, as in {penalty.source}"
    )


def _gpus_without_bf16(proposal: Proposal) -> str:
    """Name the GPUs that keep the whole fleet in fp32."""
    if proposal.row is None or proposal.row.job.dtype != "fp32":
        return ""
    gpus = [cluster for cluster in proposal.recipe.fleet().clusters if cluster.accelerator != "cpu"]
    return " and the ".join(dict.fromkeys(gpu.accelerator for gpu in gpus if not gpu.has_native_bf16))


def _needs_jobs(proposal: Proposal) -> bool:
    return any(cluster.is_on_platform for cluster in proposal.recipe.fleet().clusters)


def _describe_evaluation(proposal: Proposal, row: PlanRow, sample: LengthSample) -> str:
    recipe = proposal.recipe
    every = recipe.train.eval_every
    text = f"held-out loss every {every:,} steps and at the end" if every else "held-out loss at the end"
    if (steps := count_steps(recipe, row)) and not proposal.unknown_speeds:
        included = " with the samples" if recipe.train.sample_tokens else ""
        text += f" (about {predicted_fraction(recipe, row, sample, steps):.0%} of the run{included})"
    waiting_s = dispatch_s(recipe, row, evaluated_sequences(recipe, sample))
    if waiting_s < _NOTABLE_EVALUATION_S:
        return text
    return f"{text}; each time, sending its tokens to pinned experts adds about {format_duration(waiting_s)}"


def _describe_samples(proposal: Proposal, row: PlanRow) -> str:
    recipe = proposal.recipe
    if not can_generate(recipe):
        reason = "none, because a pipeline cannot generate"
        if not proposal.is_planned or not recipe.model.pretrained:
            return reason
        if recipe.train.sample_tokens:
            return f"{reason}, and no other layout fits"
        return f"{reason}; to prefer a layout that can, add to init train.sample_tokens=32"
    if tokens := recipe.train.sample_tokens:
        if proposal.sample is not None and not proposal.sample.is_examples:
            return f"continuations of held-out text by up to {tokens:,} tokens, at each evaluation"
        return f"answers of up to {tokens:,} tokens to held-out prompts, at each evaluation"
    token_time = format_duration(generated_token_s(recipe, row))
    return f"none; with train.sample_tokens, each token would take about {token_time}"


def _describe_cost(row: PlanRow, figures: dict[str, Any]) -> str:
    traffic = f"{figures['traffic_usd']:,.2f} USD for traffic" if figures["traffic_usd"] else ""
    if figures["checkpoint_usd"]:
        traffic += f" ({figures['checkpoint_usd']:,.2f} of it for checkpoints)"
    if figures["rent_usd"] is None:
        return traffic and f"about {traffic}, plus rent at an unknown price"
    rent = f"{figures['rent_usd']:,.2f} USD for rent ({row.rent_usd_per_hour:,.2f} per hour)"
    return f"about {figures['cost_usd']:,.2f} USD: {rent} and {traffic}" if traffic else f"about {rent}"


def _describe_restoring(proposal: Proposal, option: Alternative) -> str:
    purpose = "to avoid that" if option.command == "init" else "for that"
    undo = f"{purpose}, {_describe_use(proposal, option)}"
    if option.speedup is None:
        return f"{undo}, which does not fit with the other settings"
    if proposal.unknown_speeds:
        return undo
    effect = f"{1 / option.speedup:,.1f} times as long"
    if option.saving is not None and not math.isclose(option.saving, option.speedup, rel_tol=0.03):
        effect += f" and costs {1 / option.saving:,.1f} times as much"
    return f"{undo}, which takes {effect} with the other settings"


def describe_gain(option: Alternative) -> str:
    """Say how an override changes the speed, and the cost if that changes by another factor."""
    assert option.speedup is not None, "only overrides that fit are suggested"
    if round(option.speedup, 1) > 1:
        gain = f"{option.speedup:,.1f} times as fast"
    elif round(1 / option.speedup, 1) > 1:
        gain = f"{1 / option.speedup:,.1f} times as slow"
    else:
        gain = "about as fast"
    if option.saving is not None and not math.isclose(option.saving, option.speedup, rel_tol=0.03):
        gain += f", at {1 / option.saving:.0%} of the cost"
    return gain


def summary_notes(proposal: Proposal) -> Iterator[str]:
    """Yield what would be better than this recipe, and what the user must do before launching it."""
    row = proposal.row
    better = describe_single_cluster(row, proposal.alone) if row is not None else ""
    if better and not proposal.unknown_speeds:
        yield f"{better[0].lower()}{better[1:]}, so run init again with only that cluster"
    yield from proposal.notes
    yield from bucket_advice(proposal)
    for name, corpus in proposal.sample.corpora.items() if proposal.sample else ():
        yield from (f"dataset {name}: {note}" for note in corpus.notes)
    is_text = proposal.sample is not None and not proposal.sample.is_examples
    if is_text and proposal.recipe.model.lora is not None and proposal.recipe.model.adapter is None:
        yield "LoRA learns less from plain text than all weights do; for continued pre-training, add model.lora=null"
    if not proposal.is_planned:
        yield (
            f"the mode and the layout were not planned, because you override one of {', '.join(LAYOUT_SECTIONS)}; "
            "check them above"
        )
    clusters = proposal.recipe.fleet().clusters
    if not proposal.unknown_speeds and any(cluster.region for cluster in clusters):
        yield "default prices are the lowest listed by any provider; large clouds charge several times as much"
    if neighbor := bucket_neighbor(proposal.recipe.fleet(), proposal.recipe.remote_storage_path):
        yield f"the bucket is assumed to be in {neighbor.region}; in another region, uploads cost more"
    if remote := [
        cluster.name for cluster in clusters if not cluster.is_local and not cluster.is_on_platform
    ]:
        model = proposal.recipe.model
        names = dict.fromkeys((model.pretrained, model.adapter, proposal.recipe.data.tokenizer))
        local = [name for name in names if name and os.path.isdir(name)]
        corpora = proposal.sample.corpora.values() if proposal.sample else ()
        inputs = local if corpora and all(each.is_remote for each in corpora) else ["the data", *local]
        copying = f", and copy {join_names(inputs)} to the same path there" if inputs else ""
        yield f"install the package on {join_names(remote)}{copying}"
    if any(cluster.accelerator != "cpu" and not cluster.is_on_platform for cluster in clusters):
        for extra in proposal.extras:
            yield f"install the package with its `{extra}` extra, which has the fast GPU kernels of this model"


def summary_warnings(proposal: Proposal) -> Iterator[str]:
    """Yield the proposal's warnings, the volumes that it lacks, and the data that it would not train on."""
    yield from proposal.warnings
    for cluster in proposal.recipe.fleet().clusters:
        if cluster.is_on_platform:
            yield from platform_of(cluster).find_gpu_problems()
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
