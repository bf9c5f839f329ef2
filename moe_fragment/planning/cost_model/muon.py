"""The time that Muon takes to orthogonalize its updates.

Besides its matmuls, it moves memory. Matrices whose copies must stay bit-identical move far more, because their
operands are quantized before each matmul. The bytes are counted by `python -m benchmarks.train.step_cost`.
"""

from __future__ import annotations

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.parameters import count, count_trainable
from moe_fragment.planning.fleet import Site
from moe_fragment.planning.job import Job
from moe_fragment.planning.shape import ModelShape

MUON_BYTES = {False: 72, True: 18}
"""Bytes per parameter and step that Muon moves in addition to AdamW's, without and with compilation."""
EXACT_BYTES = {False: 1600, True: 190}
"""The further bytes of a parameter whose copies must stay bit-identical."""


def orthogonalization_flops(shape: ModelShape) -> float:
    """Return the mean FLOPs per parameter and step."""
    return (_trunk_flops(shape) + _expert_flops(shape)) / count(shape).total


def exact_s(job: Job, site: Site, candidate: Candidate) -> float:
    """Return the seconds per step that it costs a GPU to keep its matrices identical to those of other clusters."""
    keeps_copies_equal = candidate.mode.replicates_trunk and not candidate.has_local_steps
    if job.optimizer != "muon" or len(candidate.batches) == 1 or not keeps_copies_equal:
        return 0.0
    trained = count_trainable(job.model)
    replicated_share = candidate.replicated / max(1, job.model.num_experts)
    parameters = trained.trunk - trained.embedding - trained.head + replicated_share * trained.experts
    return EXACT_BYTES[job.compile] * parameters / (site.ranks * site.memory_bytes_per_s)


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
