"""The time that a rank's Python thread needs to launch the kernels of a micro-batch.

It does not depend on the tokens or the widths. A GPU that would finish a pass sooner waits for it. Each interleaved
chunk repeats it. The constants are seconds for forward and backward on one AMD EPYC core, fitted on
`python -m benchmarks.train.step_cost`, whose plain loop takes 20 ms there.

Not modelled: the hooks of ZeRO-3 and of tensor parallelism, and the many more operators of recurrent layers.
"""

from __future__ import annotations

from typing import NamedTuple

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.layout import stage_ranks
from moe_fragment.planning.fleet import Site
from moe_fragment.planning.job import Job
from moe_fragment.planning.shape import ModelShape

GPU_HOST_SLOWDOWN = 2.0
"""Assumed factor on these times on a GPU's host, whose cores are often older and also call the driver."""
FORWARD_SHARE = 0.5
"""The share of a layer's host time that its forward pass takes."""


class HostTimes(NamedTuple):
    """The host's seconds for the forward and backward pass of one layer."""

    dense_s: float
    moe_s: float

    def total_s(self, shape: ModelShape) -> float:
        """Return the seconds for all layers of a model, without recomputation."""
        return shape.dense_layers * self.dense_s + len(shape.moe_layers) * self.moe_s


EAGER = HostTimes(dense_s=1.5e-3, moe_s=4.9e-3)
"""A layer that calls its modules one by one. Compiling only the small regions inside them changes little."""
IN_BLOCKS = HostTimes(dense_s=0.75e-3, moe_s=3.4e-3)
"""A FragmentMoe layer that is compiled in blocks."""
SELECTIVE_S = 2.9e-3
"""What selective activation checkpointing adds to a layer, unless it runs in blocks."""
RECOMPUTED_S = 1.7e-3
"""What the hooks of whole-layer checkpointing add to a layer, besides the second forward pass."""
ADAPTERS_S = 0.6e-3
"""What LoRA adds to a layer."""
DISPATCH_S = 5.4e-3
"""What the exchanges with other clusters add to an MoE layer."""
EXPERT_PARALLEL_S = 10e-3
"""What the exchanges inside a cluster add to an MoE layer."""


def host_times(job: Job, site: Site, candidate: Candidate) -> HostTimes:
    """Return the host's time per layer and micro-batch on one of a cluster's ranks."""
    in_blocks = _runs_in_blocks(job, site, candidate)
    dense_s, moe_s = IN_BLOCKS if in_blocks else EAGER
    recomputed_share = candidate.recomputed_share(job)
    added_s = recomputed_share * RECOMPUTED_S
    if candidate.checkpointing_level(job) and not in_blocks:
        added_s += (1 - recomputed_share) * SELECTIVE_S
    if job.has_adapters:
        added_s += ADAPTERS_S
    if candidate.uses_remote_experts and len(candidate.batches) > 1:
        moe_s += DISPATCH_S / candidate.exchange_every
    if candidate.expert_parallel and stage_ranks(site, candidate) > 1:
        moe_s += EXPERT_PARALLEL_S
    factor = site.host_slowdown * candidate.interleave
    return HostTimes(factor * (dense_s + added_s), factor * (moe_s + added_s))


def micro_batch_host_s(job: Job, site: Site, candidate: Candidate) -> float:
    """Return the host's time for a micro-batch in all layers, including recomputation."""
    passes = 1 + FORWARD_SHARE * candidate.recomputed_share(job)
    return passes * host_times(job, site, candidate).total_s(job.model)


def _runs_in_blocks(job: Job, site: Site, candidate: Candidate) -> bool:
    is_hooked = job.has_adapters or candidate.zero == 3 or candidate.tensor_parallel > 1
    needs_gradient_order = candidate.offload and stage_ranks(site, candidate) > 1
    is_causal = job.mean_length is None and not job.eager_attention
    return job.compile and job.is_native and is_causal and not is_hooked and not needs_gradient_order
