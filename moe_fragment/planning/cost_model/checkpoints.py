"""How often a run saves checkpoints, and how long saving and loading them takes.

`benchmarks.fault_tolerance.checkpoints` measured the rates on one CPU core. Storage is assumed to keep up with all
ranks, and host memory to hold their snapshots.
"""

from __future__ import annotations

import math

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.checkpoint_size import checkpoint_bytes
from moe_fragment.planning.cost_model.checkpoint_traffic import (
    economic_interval_s,
    transfers,
    transfers_per_step,
)
from moe_fragment.planning.cost_model.model_state import MASTER_BYTES
from moe_fragment.planning.cost_model.outer_state import outer_copies
from moe_fragment.planning.cost_model.parameters import count_synced
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.settings.train import FRACTION_AT_RISK, MAX_INTERVAL_S, MAX_OVERHEAD, MIN_INTERVAL_S

SNAPSHOT_S = 1 / 3.2e9
"""Seconds per byte for which a rank blocks to copy its state to host buffers."""
SAVE_S = 1 / 0.18e9
"""Seconds per byte that a rank needs to write and hash its file."""
VERIFY_S = 1 / 0.9e9
"""Seconds per byte to read and verify a checkpoint."""
SHORT_RUN_SAVES = 8
"""Checkpoints per run, or between two failures, if that time is too short for the longest default interval."""


def save_s(job: Job, fleet: Fleet, candidate: Candidate) -> float:
    """Return the seconds that it takes to write one checkpoint. The slowest rank of the fleet decides."""
    return SAVE_S * max(_rank_bytes(job, fleet, candidate, i) for i in range(len(fleet.sites)))


def pause_s(job: Job, fleet: Fleet, candidate: Candidate, step_s: float) -> float:
    """Return the seconds for which a periodic checkpoint pauses training.

    Training waits for the snapshot. It also waits for a write that is unfinished one step before the next checkpoint.
    """
    write_s = save_s(job, fleet, candidate)
    steps = interval_steps(job, fleet, candidate, step_s)
    return write_s * SNAPSHOT_S / SAVE_S + max(0.0, write_s - (steps - 1) * step_s)


def resume_s(job: Job, fleet: Fleet, candidate: Candidate, cluster: int) -> float:
    """Return the seconds that a restarted cluster needs to load its own checkpoint. Each rank reads only its part."""
    return VERIFY_S * _rank_bytes(job, fleet, candidate, cluster)


def peer_restore_s(job: Job, fleet: Fleet, candidate: Candidate, cluster: int) -> float:
    """Return the seconds for which all clusters pause if `cluster` rejoins without a checkpoint of its own.

    A peer saves a checkpoint and streams it over all rails. The cluster then resumes from it. Either the network or the
    receiving gateways limit the transfer. In `benchmarks.fault_tolerance.state_transfer`, they write as fast as a save.
    """
    if len(fleet.sites) == 1:
        return 0.0
    path = fleet.paths[(cluster + 1) % len(fleet.sites), cluster]
    sent = total = checkpoint_bytes(job, fleet, candidate, cluster)
    if total and outer_copies(candidate, cluster):  # the global weights also serve as the local weights
        sent -= count_synced(job.model, candidate.replicated) * MASTER_BYTES
    network_s = sent / min(path.bytes_per_s, fleet.rails * path.rail_bytes_per_s)
    transfer_s = max(network_s, SAVE_S * total / fleet.rails)
    return save_s(job, fleet, candidate) + transfer_s + resume_s(job, fleet, candidate, cluster)


def interval_s(job: Job, fleet: Fleet, candidate: Candidate, step_s: float) -> float | None:
    """Return the `train.checkpoint_interval` that a plan assumes, or None if the job saves only by step count."""
    if job.checkpoint_every or job.checkpoint_interval_s is not None:
        return job.checkpoint_interval_s
    run_s = (job.tokens or math.inf) / job.tokens_per_step * step_s
    if rate := fleet.interruptions_per_hour:
        run_s = min(run_s, 3600 / rate)
    shortest_s = save_s(job, fleet, candidate) * max(1.0, SNAPSHOT_S / SAVE_S / MAX_OVERHEAD)
    shortest_s = max(shortest_s, economic_interval_s(job, fleet, candidate))
    return math.ceil(max(MIN_INTERVAL_S, min(run_s / SHORT_RUN_SAVES, MAX_INTERVAL_S), shortest_s))


def automatic_interval_s(job: Job, step_s: float) -> float:
    """Return the mean interval of a run that sets none, and therefore saves ever more rarely."""
    if job.tokens is None:
        return MAX_INTERVAL_S
    run_s = job.steps * step_s
    elapsed_s = 0.0
    saves = 0.0
    while elapsed_s < min(run_s, MAX_INTERVAL_S / FRACTION_AT_RISK):
        elapsed_s += max(MIN_INTERVAL_S, FRACTION_AT_RISK * elapsed_s)
        saves += 1
    return run_s / (saves + max(0.0, run_s - elapsed_s) / MAX_INTERVAL_S)


def interval_steps(job: Job, fleet: Fleet, candidate: Candidate, step_s: float) -> int:
    """Return the number of steps between two checkpoints."""
    seconds = interval_s(job, fleet, candidate, step_s)
    if seconds is None:
        assert job.checkpoint_every is not None
        return job.checkpoint_every
    seconds = max(seconds, save_s(job, fleet, candidate) + step_s)  # the timer waits for the previous write
    stride = steps_between_votes(candidate)
    steps = math.ceil(max(1, math.ceil(seconds / step_s / stride)) * stride)
    return min(steps, job.checkpoint_every or steps)


def checkpoint_usd_per_step(job: Job, fleet: Fleet, candidate: Candidate, step_s: float) -> float:
    """Return the mean egress price of checkpoint uploads and expert backups per step."""
    steps = interval_steps(job, fleet, candidate, step_s)
    return sum(
        each.usd * transfers_per_step(job, each, steps, step_s) for each in transfers(job, fleet, candidate)
    )


def steps_between_votes(candidate: Candidate) -> float:
    """Return the steps between two occasions on which the clusters can agree to save.

    The result is 1 unless the clusters communicate only at synchronous outer steps.
    """
    return candidate.every / candidate.fragments if candidate.mode.meets_only_at_outer_steps else 1.0


def _rank_bytes(job: Job, fleet: Fleet, candidate: Candidate, cluster: int) -> float:
    """Return the part of a cluster's checkpoint that one rank writes."""
    return checkpoint_bytes(job, fleet, candidate, cluster) / fleet.sites[cluster].ranks
