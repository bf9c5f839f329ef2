"""Estimates goodput: the fraction of training throughput that remains after checkpoints, failures and preemptions.

A failed cluster loses its downtime and its progress since the last outer step. Detecting the failure, repeating the
interrupted step and catching up afterwards also take time. If the other clusters wait, or train without the missing
experts, the downtime counts for the whole fleet. The simulator uses the same costs.

Failures are independent Poisson events that do not occur during downtime. Recovery time is constant. The model ignores:

* Loading frozen weights and copies of experts from disk.
* Lost disks. `checkpoints.peer_restore_s` estimates the cost of one.
* Token traffic that slows the transfer of weights to a rejoining cluster.
* The `train.keep_global_batch_size` setting.
* Hung clusters, which are detected only after `fabric.heartbeat_timeout`.
* Graceful preemption, which does not stall the other clusters.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.checkpoints import interval_steps, pause_s, resume_s, save_s
from moe_fragment.planning.cost_model.cluster_loss import cluster_loss
from moe_fragment.planning.cost_model.frozen_replicas import full_transfer_s
from moe_fragment.planning.cost_model.memory import Memory
from moe_fragment.planning.cost_model.parameters import count_synced
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job

NOTICE_S = 1.0
"""Grace period for a disconnected cluster to reconnect before the other clusters continue without it."""
WORTH_A_STOP = 0.05
"""Relative goodput gain needed to recommend stopping all clusters after a failure. Chosen by judgement."""
ARRIVAL_SHARE = 0.5
"""Fraction of link time available for sending state to a rejoining cluster, if gradients are all-reduced."""
AT_ONCE_S = 1.0
"""If a rejoining cluster can receive the model state within this many seconds, the other clusters pause for it. Applies
only to strategies with outer steps."""
STATE_BYTES = 12
"""Bytes per parameter sent to a rejoining cluster under gradient all-reduce: weights and Adam moments."""
MERGED_BYTES = 8
"""The same under strategies with outer steps: global weights and outer momentum."""
COPY_BYTES = 4
"""The same under asynchronous strategies: only weights."""


def availability(
    job: Job, fleet: Fleet, candidate: Candidate, step_s: float, memory: Sequence[Memory] = ()
) -> float:
    """Estimate the fraction of training throughput that remains despite checkpoints and cluster failures.

    After a failure, either the surviving clusters continue or the whole fleet restarts from a checkpoint. The estimate
    assumes whichever policy the planner recommends.
    """
    restart, elastic = policy_goodputs(job, fleet, candidate, step_s, memory)
    return restart if candidate.mode.splits_layers or should_stop_all(restart, elastic) else elastic


def policy_goodputs(
    job: Job, fleet: Fleet, candidate: Candidate, step_s: float, memory: Sequence[Memory] = ()
) -> tuple[float, float]:
    """Return the goodput if a failure restarts the whole fleet, and the goodput if the survivors continue.

    Both include the pauses for saving checkpoints.
    """
    every = interval_steps(job, fleet, candidate, step_s)
    mean_s = step_s + pause_s(job, fleet, candidate, step_s) / every
    training = step_s / mean_s
    if not fleet.interruptions_per_hour:
        return training, training
    loading_s = max(resume_s(job, fleet, candidate, index) for index in range(len(fleet.sites)))
    writing_s = min(
        save_s(job, fleet, candidate), (every - 1) * mean_s
    )  # until then, a checkpoint is unusable
    at_risk = math.ceil(min(every, job.steps))
    restart = restart_goodput(
        fleet, mean_s, at_risk, writing_s + loading_s + full_transfer_s(job, fleet, candidate)
    )
    elastic = restart if len(fleet.sites) == 1 else elastic_goodput(fleet, candidate, mean_s, job, memory)
    return training * restart, training * elastic


def should_stop_all(restart: float, elastic: float) -> bool:
    """Return whether to recommend restarting the whole fleet when a cluster fails.

    `restart` is the goodput with such restarts. `elastic` is the goodput if the surviving clusters continue instead.
    Restarts are manual, so they must improve goodput by more than the fraction `WORTH_A_STOP`.
    """
    return restart > elastic * (1 + WORTH_A_STOP)


def restart_goodput(fleet: Fleet, step_s: float, checkpoint_every: int = 1, transfer_s: float = 0.0) -> float:
    """Estimate the goodput (0 to 1) if every failure restarts the whole fleet from the last checkpoint.

    A failure costs the cluster's recovery time, half a checkpoint interval of repeated steps, and `transfer_s`.
    `transfer_s` is the time to load the checkpoint and to resend any frozen replicas of experts. The result is
    `1 / (1 + sum(failure_rate * cost))`, with the sum over clusters.
    """
    repeated_s = transfer_s + step_s * checkpoint_every / 2
    return 1 / (
        1 + sum(site.interruptions_per_hour / 3600 * (site.recovery_s + repeated_s) for site in fleet.sites)
    )


def elastic_goodput(
    fleet: Fleet, candidate: Candidate, step_s: float, job: Job | None = None, memory: Sequence[Memory] = ()
) -> float:
    """Estimate the fraction of throughput that remains if training continues through cluster failures.

    The result is `sum(share / (1 + rate * away)) / (1 + sum(rate * stall))`, with sums over clusters:

    * `share` is the cluster's fraction of the global batch.
    * `rate` is the cluster's failures per second.
    * `away` is the time that only the failed cluster loses. It covers downtime, unsynced steps and the download of
      current weights. Under DiLoCo, it also covers waiting for outer steps in order to rejoin.
    * `stall` is the time that all clusters lose in detecting the failure and readmitting the cluster. If clusters
      communicate in every step, the interrupted step adds half a step time.

    Downtime counts as `stall` if the survivors make no useful progress. This happens when they wait for the failed
    cluster or train without its experts.

    Batch shares and the step time `step_s` are assumed constant. Use `simulate` to model changes in step time.

    Args:
        job: the training job. If None, checkpoint loads and weight transfers take no time.
        memory: each cluster's peak memory use. It decides whether survivors have room for copies of the lost experts.
    """
    if len(fleet.sites) == 1:
        return restart_goodput(fleet, step_s)
    global_batch = sum(candidate.batches)
    active = 0.0
    paused = 0.0
    mode = candidate.mode
    round_s = outer_step_interval(candidate) * step_s
    discarded_s = step_s / 2 if mode.steps_in_lockstep else 0.0
    for index, (batch, site) in enumerate(zip(candidate.batches, fleet.sites, strict=True)):
        rate = site.interruptions_per_hour / 3600
        transfer_s = 0.0
        wait_s = 0.0
        if not rate:
            active += batch / global_batch
            continue
        immediate = job is None or catches_up_immediately(job, fleet, candidate, index)
        absent_s = site.recovery_s
        if job is not None:
            absent_s += resume_s(job, fleet, candidate, index)
            transfer_s = catch_up_s(job, fleet, candidate, index)
            wait_s = rejoin_stall_s(job, fleet, candidate, index)
            if not mode.splits_layers and cluster_loss(job, fleet, candidate, index, memory).halts_progress:
                wait_s += absent_s
                absent_s = 0.0
        if mode.meets_only_at_outer_steps and not immediate:  # Training resumes at a later outer step.
            transfer_s = max(1, math.ceil(transfer_s / round_s)) * round_s
        # On average, a failure loses half a sync interval, and a rejoin waits for half the time between outer steps.
        wasted_steps = candidate.every / 2 if mode.sync.has_local_steps else 0.0
        if mode.meets_only_at_outer_steps or (mode.has_outer_steps and not immediate):
            wasted_steps += outer_step_interval(candidate) / 2
        active += batch / global_batch / (1 + rate * (absent_s + wasted_steps * step_s + transfer_s))
        paused += rate * (discarded_s + NOTICE_S + wait_s)
    return active / (1 + paused)


def outer_step_interval(candidate: Candidate) -> float:
    """Return the number of training steps between consecutive outer steps.

    This is the sync interval divided by the number of model fragments, because Streaming DiLoCo syncs them in turn.
    """
    return candidate.every / candidate.fragments


def rejoin_stall_s(job: Job, fleet: Fleet, candidate: Candidate, site: int) -> float:
    """Return the seconds for which the whole fleet pauses when the cluster at index `site` fails and rejoins.

    The pause has up to two parts:

    * If clusters keep read-only copies of each other's experts, the copies are sent again. The estimate counts this
      whole transfer, even if training could overlap with part of it.
    * If clusters sync asynchronously, they all-reduce their weights to make them equal. This happens once after the
      failure and once after the rejoin.
    """
    clusters = len(fleet.sites)
    replicas_s = full_transfer_s(job, fleet, candidate)
    if clusters == 1 or not candidate.mode.sync.asynchronous:
        return replicas_s
    path = fleet.paths[(site + 1) % clusters, site]
    copy = count_synced(job.model, candidate.replicated) * COPY_BYTES
    # One all-reduce among the survivors, and one after the rejoin. Each is a reduce-scatter and an all-gather.
    return replicas_s + sum(
        2 * (copy / members / path.bytes_per_s + path.one_way_s)
        for members in (clusters - 1, clusters)
        if members > 1
    )


def catch_up_s(job: Job, fleet: Fleet, candidate: Candidate, site: int) -> float:
    """Return the seconds that the rejoining cluster `site` needs to receive the trunk and the replicated experts.

    The other clusters keep training, so the transfer shares the link with their syncs. With gradient all-reduce, the
    transfer gets the fixed fraction `ARRIVAL_SHARE` of the bandwidth. With outer steps, the transfer runs only while no
    sync is in flight.
    """
    if len(fleet.sites) == 1 or candidate.mode.splits_layers or candidate.mode.sync.asynchronous:
        return 0.0
    path = fleet.paths[(site + 1) % len(fleet.sites), site]
    if candidate.mode.has_outer_steps:  # State is sent only while no fragment is in flight.
        idle = 1 - candidate.fragments * candidate.overlap / candidate.every
        return count_synced(job.model, candidate.replicated) * MERGED_BYTES / path.bytes_per_s / idle
    return count_synced(job.model, candidate.replicated) * STATE_BYTES / path.bytes_per_s / ARRIVAL_SHARE


def catches_up_immediately(job: Job, fleet: Fleet, candidate: Candidate, site: int) -> bool:
    """Return whether a rejoining cluster can receive the model state within `AT_ONCE_S` seconds.

    If so, the other clusters pause for the transfer instead of training during it. `site` is the index of the rejoining
    cluster. The result is always False for sync strategies without outer steps.
    """
    return candidate.mode.has_outer_steps and catch_up_s(job, fleet, candidate, site) <= AT_ONCE_S


# Released names.
everyone_stops = restart_goodput
others_go_on = elastic_goodput
welcome_s = rejoin_stall_s
arrival_s = catch_up_s
