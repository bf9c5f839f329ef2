"""Share of time in which a plan's clusters train, some of which are interrupted now and then.

What the loss of a cluster costs besides its absence is as the fabric and the trainer have it: the others notice it and
discard the step under way; when it is back it gets their trunk before it reads data; and where clusters train apart,
what it has learnt since the last merge is gone. The simulator takes the same costs. Not here: disks.
"""

from __future__ import annotations

import math

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.parameters import count_synced
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.settings.strategies import STRATEGIES

NOTICE_S = 1.0
"""Time that a cluster whose connections have closed gets to call again, before the others go on without it."""
WORTH_A_STOP = 0.05
"""By how much more goodput a fleet has to gain to be stopped with every cluster that is lost: a judgement."""
ARRIVAL_SHARE = 0.5
"""Of the time of steps, in which a cluster that returns gets the trunk while all train."""
AT_ONCE_S = 1.0
"""Time that the others wait for a trunk which comes that fast, where trunks are merged."""
STATE_BYTES, MERGED_BYTES, COPY_BYTES = 12, 8, 4
"""Per parameter in fp32: weight and moments; a global copy and its momentum; a copy alone."""


def availability(job: Job, fleet: Fleet, candidate: Candidate, step_s: float) -> float:
    """Goodput of a candidate: the others go on if its strategy can do without a cluster, and `is_better_stopped` not.

    Args:
        job: the model.
        fleet: rates and recovery times.
        candidate: strategy, batches, replicated experts.
        step_s: seconds per step.
    """
    stopped = restart_goodput(fleet, step_s, job.checkpoint_every)
    if needs_all_clusters(candidate) or len(fleet.sites) == 1:
        return stopped
    apart = elastic_goodput(fleet, candidate, step_s, job)
    return stopped if should_stop_all(stopped, apart) else apart


def should_stop_all(stopped: float, apart: float) -> bool:
    """Whether all should stop when a cluster is lost, by the goodput of both: somebody has to start them again."""
    return stopped > apart * (1 + WORTH_A_STOP)


def restart_goodput(fleet: Fleet, step_s: float, checkpoint_every: int = 1) -> float:
    """Goodput where one cluster lost ends the run for all: they go on from their last checkpoint once it is back.

    Interruptions are Poisson and their clock stands still meanwhile, as in `pace.goodput`.

    Args:
        fleet: rates and recovery times.
        step_s: seconds per step.
        checkpoint_every: steps between two checkpoints, half of which are repeated.
    """
    repeated_s = step_s * checkpoint_every / 2
    return 1 / (
        1 + sum(site.interruptions_per_hour / 3600 * (site.recovery_s + repeated_s) for site in fleet.sites)
    )


def elastic_goodput(fleet: Fleet, candidate: Candidate, step_s: float, job: Job | None = None) -> float:
    """Goodput where the clusters that are left train on, at the pace of the whole fleet and with their own batches.

    `simulate` gives the same with the pace of those left.

    Args:
        fleet: rates and recovery times.
        candidate: its strategy and batches.
        step_s: seconds per step.
        job: whose trunk a cluster that returns needs; None for one that takes no time to send.
    """
    if len(fleet.sites) == 1:
        return restart_goodput(fleet, step_s)
    whole, there, paused = sum(candidate.batches), 0.0, 0.0
    round_s = outer_step_interval(candidate) * step_s
    step_under_way_s = step_s / 2 if steps_in_lockstep(candidate) else 0.0
    for index, (batch, site) in enumerate(zip(candidate.batches, fleet.sites, strict=True)):
        rate, arrives_s, wait_s = site.interruptions_per_hour / 3600, 0.0, 0.0
        if not rate:
            there += batch / whole
            continue
        at_once = job is None or catches_up_immediately(job, fleet, candidate, index)
        if job is not None:
            arrives_s = catch_up_s(job, fleet, candidate, index)
            wait_s = rejoin_stall_s(job, fleet, candidate, index)
        if rejoins_at_outer_step(candidate) and not at_once:  # and reads from another one on
            arrives_s = max(1, math.ceil(arrives_s / round_s)) * round_s
        waited = (
            0.0 if at_once and not rejoins_at_outer_step(candidate) else steps_until_outer_step(candidate)
        )
        away_s = (steps_lost(candidate) + waited) * step_s
        there += batch / whole / (1 + rate * (site.recovery_s + away_s + arrives_s))
        paused += rate * (step_under_way_s + NOTICE_S + wait_s)
    return there / (1 + paused)


def needs_all_clusters(candidate: Candidate) -> bool:
    """Whether the loss of any cluster ends the run for all."""
    return candidate.strategy == "pipeline"


def takes_local_steps(candidate: Candidate) -> bool:
    """Whether trunks differ between merges or pushes."""
    return candidate.strategy != "pipeline" and STRATEGIES[candidate.strategy].acts != "gradients"


def has_outer_steps(candidate: Candidate) -> bool:
    """Whether all trunks are merged at once."""
    return candidate.strategy != "pipeline" and STRATEGIES[candidate.strategy].acts == "rounds"


def steps_in_lockstep(candidate: Candidate) -> bool:
    """Whether clusters take every step together."""
    return not (takes_local_steps(candidate) and candidate.exchange == "local")


def steps_lost(candidate: Candidate) -> float:
    """Steps of its own that a lost cluster has trained for nothing, on average: those since the last merge or push."""
    return candidate.every / 2 if takes_local_steps(candidate) else 0.0


def rejoins_at_outer_step(candidate: Candidate) -> bool:
    """Whether a cluster that is back is let in at merges only."""
    return not steps_in_lockstep(candidate) and has_outer_steps(candidate)


def outer_step_interval(candidate: Candidate) -> float:
    """Steps from the merge of one fragment to that of the next."""
    return candidate.every / candidate.fragments


def steps_until_outer_step(candidate: Candidate) -> float:
    """Steps until the next merge, on average: a cluster that is back comes in at one, or is ready between two."""
    return outer_step_interval(candidate) / 2 if has_outer_steps(candidate) else 0.0


def rejoin_stall_s(job: Job, fleet: Fleet, candidate: Candidate, site: int) -> float:
    """Seconds that all wait because a cluster was lost and returns.

    That is where clusters push, and share their newest copies each time; elsewhere nobody waits, see `arrival_s`.

    Args:
        job: the model.
        fleet: the paths.
        candidate: its strategy, and which experts are replicated.
        site: the cluster that returns.
    """
    clusters = len(fleet.sites)
    if clusters == 1 or not takes_local_steps(candidate) or has_outer_steps(candidate):
        return 0.0
    path, copy = (
        fleet.paths[(site + 1) % clusters, site],
        count_synced(job.model, candidate.replicated) * COPY_BYTES,
    )
    # Those that are left sum, and all when it is back: a part of the copy to each other cluster, twice.
    return sum(
        2 * (copy / there / path.bytes_per_s + path.one_way_s)
        for there in (clusters - 1, clusters)
        if there > 1
    )


def catch_up_s(job: Job, fleet: Fleet, candidate: Candidate, site: int) -> float:
    """Seconds in which a cluster that returns gets the trunk while all train, and reads no data; see `welcome_s`."""
    if (
        len(fleet.sites) == 1
        or needs_all_clusters(candidate)
        or (takes_local_steps(candidate) and not has_outer_steps(candidate))
    ):
        return 0.0
    path = fleet.paths[(site + 1) % len(fleet.sites), site]
    if has_outer_steps(candidate):  # while no fragment is under way
        idle = 1 - candidate.fragments * candidate.overlap / candidate.every
        return count_synced(job.model, candidate.replicated) * MERGED_BYTES / path.bytes_per_s / idle
    return count_synced(job.model, candidate.replicated) * STATE_BYTES / path.bytes_per_s / ARRIVAL_SHARE


def catches_up_immediately(job: Job, fleet: Fleet, candidate: Candidate, site: int) -> bool:
    """Whether a cluster that returns has the trunk before the next step, where trunks are merged."""
    return has_outer_steps(candidate) and catch_up_s(job, fleet, candidate, site) <= AT_ONCE_S


# Released names.
everyone_stops, others_go_on = restart_goodput, elastic_goodput
welcome_s, arrival_s = rejoin_stall_s, catch_up_s
