"""Estimates how long one evaluation of a planned recipe takes, and its samples."""

from __future__ import annotations

import math

from moe_fragment.planning.cost_model.dispatch_traffic import token_bytes
from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.planning.fleet import Site
from moe_fragment.planning.search.result import PlanRow
from moe_fragment.settings.recipe import Recipe
from moe_fragment.settings.train import SAMPLE_PROMPTS
from moe_fragment.train.evaluation import evaluation_batch_size

_LAYER_OVERHEAD_S = 4e-3
"""The assumed host time that a forward pass spends in each layer, however few its tokens."""
_FLOPS_PER_BYTE = 8
"""The assumed ratio of the matmul rate to the memory bandwidth where only the former is known, as for a CPU."""
_PASSES_PER_MICRO_BATCH = 3
"""The cost of a tiny micro-batch's forward and backward, in forward passes."""
_VOTES = 4
"""The round trips of an evaluation that are no part of a forward pass."""


def training_step_s(row: PlanRow) -> float:
    """Return the predicted step time, with the lower bound on each pass that the other estimates here assume."""
    return max(
        row.prediction.step_s, _PASSES_PER_MICRO_BATCH * row.candidate.micro_batches * _smallest_pass_s(row)
    )


def loss_s(recipe: Recipe, row: PlanRow, sequences: int) -> float:
    """Estimate the time to compute the held-out loss of `sequences` sequences or pairs."""
    job = row.job
    waits = ("sync", "meeting", "exchange") if recipe.mode.replicates_trunk else ()
    work_s = row.prediction.step_s - sum(row.prediction.terms.get(name, 0.0) for name in waits)
    forwards = 2 if recipe.objective.needs_reference else 1
    backwards = 1 if recipe.model.lora is not None else 2  # frozen weights need no gradients
    forward_s = work_s * forwards / (forwards + backwards + row.candidate.recomputed_share(job))
    checked = sequences + sum(_replicas(row))  # Every rank also checks its arithmetic on one sequence.
    compute_s = forward_s * checked * _tokens_per_sample(recipe, row) / row.tokens_per_step
    overhead_s = forwards * _count_passes(recipe, row, sequences) * _smallest_pass_s(row)
    return compute_s + overhead_s + _VOTES * _round_trip_s(row) + dispatch_s(recipe, row, sequences)


def dispatch_s(recipe: Recipe, row: PlanRow, sequences: int) -> float:
    """Estimate the time for which one evaluation waits for pinned experts, to which it always sends tokens."""
    if not _has_remote_experts(row):
        return 0.0
    sent = token_bytes(row.job, row.candidate)
    tokens = sequences * _tokens_per_sample(recipe, row)
    sent_bytes = tokens * (sent.dispatch + sent.combine) / len(row.clusters)
    latency_s = _count_passes(recipe, row, sequences) * _round_trip_s(row)
    forwards = 2 if recipe.objective.needs_reference else 1
    return forwards * len(row.job.model.moe_layers) * (latency_s + sent_bytes / row.fleet.slowest_bytes_per_s)


def generated_token_s(recipe: Recipe, row: PlanRow) -> float:
    """Estimate the time to generate one token of every sample."""
    if not generates_remotely(recipe, row):
        return _smallest_pass_s(row)
    # Each layer dispatches, combines and votes.
    return _smallest_pass_s(row) + 1.5 * len(row.job.model.moe_layers) * _round_trip_s(row)


def generates_remotely(recipe: Recipe, row: PlanRow) -> bool:
    """Return whether samples send their tokens to other clusters' experts."""
    return _has_remote_experts(row) and not recipe.mode.keeps_replicas


def _has_remote_experts(row: PlanRow) -> bool:
    return any(row.candidate.pinned) and len(row.clusters) > 1


def _replicas(row: PlanRow) -> list[int]:
    return [site.ranks // row.candidate.stages for site in row.fleet.sites]


def _tokens_per_sample(recipe: Recipe, row: PlanRow) -> int:
    """Return the mean number of tokens in a held-out sequence or pair. Held-out examples are never packed."""
    return (row.job.packed_length or row.job.attention_length) * recipe.data.sequences_per_sample


def _count_passes(recipe: Recipe, row: PlanRow, sequences: int) -> int:
    replicas = _replicas(row)
    batch = evaluation_batch_size(recipe, replicas, row.job.model.vocab_size)
    return math.ceil(sequences / (sum(replicas) * batch)) + 1  # One more pass checks the ranks' arithmetic.


def _round_trip_s(row: PlanRow) -> float:
    return 2 * max((path.one_way_s for path in row.fleet.paths.values()), default=0.0)


def _smallest_pass_s(row: PlanRow) -> float:
    """Estimate a forward pass of a few tokens, which is bound by the host and by reading the weights."""
    overhead_s = row.job.model.num_layers * _LAYER_OVERHEAD_S
    return overhead_s + max(_weights_s(row, site) for site in row.fleet.sites)


def _weights_s(row: PlanRow, site: Site) -> float:
    parameters = count(row.job.model)
    parameter_bytes = 4 if row.job.dtype == "fp32" else 2
    used = parameters.trunk + min(parameters.experts, SAMPLE_PROMPTS * parameters.active_experts)
    is_known = math.isfinite(site.memory_bytes_per_s)
    read_s = used * parameter_bytes / (site.memory_bytes_per_s if is_known else site.flops / _FLOPS_PER_BYTE)
    if row.candidate.zero < 3 or site.ranks == 1:
        return read_s
    gathered = parameters.trunk if row.candidate.expert_parallel else parameters.total
    bytes_per_s = site.node_bytes_per_s if site.ranks <= site.ranks_per_node else site.local_bytes_per_s
    return read_s + gathered * parameter_bytes / bytes_per_s
