"""The sizes of a cluster's checkpoint and of its expert backup. Both omit frozen parameters."""

from __future__ import annotations

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.layout import cluster_partition
from moe_fragment.planning.cost_model.model_state import MASTER_BYTES, moments_bytes
from moe_fragment.planning.cost_model.outer_state import (
    FP32_BYTES,
    has_error_feedback,
    is_sharded,
    outer_copies,
)
from moe_fragment.planning.cost_model.parameters import count_synced
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job


def checkpoint_bytes(job: Job, fleet: Fleet, candidate: Candidate, cluster: int) -> float:
    """Return the size of a cluster's checkpoint, or 0 if the prediction ignores checkpoints."""
    if not fleet.sites[cluster].blocks_on_checkpoints:
        return 0.0
    inner = _parameters(job, candidate, cluster) * (MASTER_BYTES + moments_bytes(job.optimizer == "muon"))
    copies = outer_copies(candidate, cluster)
    has_residual = len(fleet.sites) > 1 and is_sharded(candidate) and has_error_feedback(candidate)
    if copies and candidate.overlaps_interval:  # The mean in flight, and the residual after it.
        copies += 1 + has_residual
    return inner + count_synced(job.model, candidate.replicated) * FP32_BYTES * (copies + has_residual)


def backup_bytes(job: Job, fleet: Fleet, candidate: Candidate, cluster: int) -> float:
    """Return the size of the backup of what only `cluster` holds: fp32 weights, and moments in bf16."""
    if not fleet.sites[cluster].blocks_on_checkpoints:
        return 0.0
    shared = 0.0 if candidate.mode.splits_layers else count_synced(job.model, candidate.replicated)
    own = _parameters(job, candidate, cluster) - shared
    return own * (MASTER_BYTES + moments_bytes(job.optimizer == "muon") / 2)


def _parameters(job: Job, candidate: Candidate, cluster: int) -> float:
    """Count a cluster's trainable parameters."""
    held = count_synced(job.model, candidate.replicated + candidate.pinned[cluster])
    if not candidate.mode.splits_layers:
        return held
    return held * cluster_partition(job.model, candidate, cluster)[1] / job.model.num_layers
