"""The time that Muon takes to orthogonalize its updates.

Matrices whose copies must stay bit-identical are multiplied in fp64, which most GPUs for graphics or inference do
about a hundred times slower than in bf16.
"""

from __future__ import annotations

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.parameters import count, count_trainable
from moe_fragment.planning.fleet import Site
from moe_fragment.planning.job import Job
from moe_fragment.planning.shape import ModelShape


def orthogonalization_flops(shape: ModelShape) -> float:
    """Return the mean FLOPs per parameter and step."""
    return (_trunk_flops(shape) + _expert_flops(shape)) / count(shape).total


def fp64_s(job: Job, site: Site, candidate: Candidate) -> float:
    """Return the seconds per step that a GPU spends on the matrices of which several clusters update a copy."""
    keeps_copies_equal = candidate.mode.replicates_trunk and not candidate.has_local_steps
    if job.optimizer != "muon" or len(candidate.batches) == 1 or not keeps_copies_equal:
        return 0.0
    shape = job.model
    replicated_share = candidate.replicated / max(1, shape.num_experts)
    flops = _trunk_flops(shape) + replicated_share * _expert_flops(shape)
    trained_share = count_trainable(shape).total / count(shape).total
    return trained_share * flops / (site.ranks * site.fp64_flops)


def _trunk_flops(shape: ModelShape) -> float:
    counts = count(shape)
    in_mlps = counts.trunk - counts.embedding - counts.head - counts.attention
    inner = shape.intermediate_size if shape.dense_layers else shape.shared_intermediate_size
    attention = counts.attention * _flops_per_element(shape.hidden_size, shape.num_heads * shape.head_width)
    return attention + in_mlps * _flops_per_element(shape.hidden_size, inner)


def _expert_flops(shape: ModelShape) -> float:
    return count(shape).experts * _flops_per_element(shape.expert_width, shape.moe_intermediate_size)


def _flops_per_element(width: int, inner: int | None) -> float:
    """Each of five Newton-Schulz iterations costs `4 n^2 m + 2 n^3` FLOPs for an n x m matrix with n <= m."""
    small, large = sorted((width, inner or width))
    return 5 * (4 * small + 2 * small**2 / large)
