"""Memory, compute and traffic of frozen replicas, the read-only copies of other clusters' experts.

With `exchange: replicas`, a cluster runs these copies instead of sending tokens to other clusters. The copies are
sharded over the ranks of each pipeline stage.

Updates are spread evenly over the refresh interval. With an interval of H steps, a cluster sends 1 / H of its trainable
expert parameters to every peer after each step. The time to encode an update is not modelled.
"""

from __future__ import annotations

import math

import numpy as np

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.activations import ITEM_BYTES
from moe_fragment.planning.cost_model.compute import PartTimes
from moe_fragment.planning.cost_model.layout import stage_ranks
from moe_fragment.planning.cost_model.parameters import count, count_trainable
from moe_fragment.planning.cost_model.quantized_experts import DEQUANTIZE_BYTES
from moe_fragment.planning.fleet import Fleet, Site
from moe_fragment.planning.job import Job
from moe_fragment.settings.replica_formats import BLOCK_FORMATS, replica_bytes_per_parameter
from moe_fragment.wire_formats.blocks import WeightFormat

ALL_REDUCE_REFRESH_STEPS = 10
"""The default refresh interval if gradients are reduced in every step."""


def replica_count(job: Job, candidate: Candidate, cluster: int) -> int:
    """Return how many read-only copies of other clusters' experts `cluster` holds per layer.

    Copies that are loaded only after another cluster fails are not counted.
    """
    held = candidate.replicated + candidate.pinned[cluster]
    return job.model.num_experts - held if candidate.mode.keeps_replicas else 0


def replica_format(job: Job) -> WeightFormat | None:
    """Return the format of a replica's matrices, or None if they are not quantized. Quantized experts keep theirs."""
    return job.expert_format or BLOCK_FORMATS.get(job.replica_quantization)


def stored_bytes(job: Job) -> float:
    """Return the bytes of memory taken by a read-only copy of one expert in one layer.

    The weight matrices may be quantized. LoRA factors and biases never are.
    """
    item = ITEM_BYTES[job.dtype]
    layout = replica_format(job)
    matrices, rest = _expert_parameters(job)
    return matrices * (item if layout is None else layout.bytes_per_weight) + rest * item


def snapshot_bytes(job: Job) -> float:
    """Return the bytes needed to send one expert from each MoE layer to another cluster.

    The receiver uses this data to update its read-only copies, so only trainable parameters are sent. The values may be
    quantized, but LoRA factors and biases keep at least 8 bits.
    """
    shape = job.model
    item = ITEM_BYTES[job.dtype]
    trained = count_trainable(shape).one_expert
    small = min(trained, _expert_parameters(job)[1])
    size = small * replica_bytes_per_parameter("none" if job.replica_quantization == "none" else "int8", item)
    size += (trained - small) * replica_bytes_per_parameter(job.replica_quantization, item)
    return (shape.num_layers - shape.dense_layers) * size


def _expert_parameters(job: Job) -> tuple[int, int]:
    """Return two parameter counts for one expert: its projection matrices, and the rest (biases and LoRA factors)."""
    total = count(job.model).one_expert
    matrices = job.model.frozen_expert_weights or min(total, job.model.expert_matrices)
    return matrices, total - matrices


def compute_change(job: Job, site: Site, candidate: Candidate, cluster: int, *, wgrad_s: float) -> PartTimes:
    """Estimate the extra compute time of using read-only copies of other clusters' experts.

    The result is in seconds per micro-batch and MoE layer. The forward pass and the input gradients take longer if the
    copies must be dequantized. The weight gradients take less time, because the copies are not trained.

    `wgrad_s` is the time that the experts' weight gradients take without such copies.
    """
    replicas = replica_count(job, candidate, cluster)
    if not replicas:
        return PartTimes(0.0, 0.0, 0.0)
    weights = math.ceil(replicas / stage_ranks(site, candidate)) * _expert_parameters(job)[0]
    decode_s = (replica_format(job) is not None) * weights * DEQUANTIZE_BYTES / site.memory_bytes_per_s
    return PartTimes(decode_s, decode_s, -wgrad_s * replicas / job.model.num_experts)


def refresh_steps(job: Job, candidate: Candidate) -> int:
    """Return the number of steps between updates of a read-only copy of another cluster's expert."""
    default = candidate.every if candidate.has_local_steps else ALL_REDUCE_REFRESH_STEPS
    if candidate.overlaps_interval:
        default = max(default, ALL_REDUCE_REFRESH_STEPS)
    return job.replica_refresh_every or default


def refresh_bytes(job: Job, candidate: Candidate) -> np.ndarray:
    """Return the traffic that keeps read-only copies of experts up to date.

    Entry [i, j] of the matrix is the mean bytes per step that cluster i sends to cluster j.
    """
    size = snapshot_bytes(job) / refresh_steps(job, candidate) if candidate.mode.keeps_replicas else 0.0
    return np.asarray(size * np.array(candidate.pinned)[:, None] * (1 - np.eye(len(candidate.pinned))))


def full_transfer_s(job: Job, fleet: Fleet, candidate: Candidate) -> float:
    """Return the seconds needed to send every cluster its read-only copies of other clusters' experts.

    This transfer happens when training starts or resumes, and when a cluster rejoins.
    """
    if not candidate.mode.keeps_replicas or not fleet.paths:
        return 0.0
    peers = len(fleet.sites) - 1
    return snapshot_bytes(job) * max(
        candidate.pinned[source] / min(path.bytes_per_s, fleet.sites[source].egress_bytes_per_s / peers)
        for (source, _), path in fleet.paths.items()
    )


def refresh_falls_behind(job: Job, fleet: Fleet, candidate: Candidate, step_s: float) -> bool:
    """Return whether a slow link forces clusters to skip updates of their expert copies.

    Each cluster holds read-only copies of other clusters' experts, which are updated periodically. Only asynchronous
    sync strategies skip updates. Other strategies wait for the transfer, so the result is False.
    """
    if not candidate.mode.sync.asynchronous:
        return False
    return full_transfer_s(job, fleet, candidate) > refresh_steps(job, candidate) * step_s
