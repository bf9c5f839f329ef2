"""The uploads and expert backups that follow each checkpoint, their price, and the interval that they justify.

Transfers that are free and leave the links between clusters to training are omitted. So are downloads after a failure,
and the extra checkpoints that a failure causes.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Literal

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.checkpoint_size import backup_bytes, checkpoint_bytes
from moe_fragment.planning.cost_model.cluster_loss import backup_partner
from moe_fragment.planning.fleet import Fleet, Path
from moe_fragment.planning.job import Job

ASSUMED_INTERRUPTIONS_PER_HOUR = 1 / 24
"""The failure rate of a fleet whose topology gives none, for choosing an interval. Chosen by judgement."""
ASSUMED_USD_PER_HOUR = 1.0
"""The value of an hour of an accelerator that has no price, for choosing an interval. Chosen by judgement."""


@dataclass(frozen=True, kw_only=True)
class Transfer:
    """What one cluster sends after a checkpoint."""

    kind: Literal["upload", "backup"]
    source: str
    size_bytes: float
    usd: float
    duration_s: float
    """The time until the next transfer can start. Checkpoints are skipped meanwhile."""
    link_s: float
    """The time that the bytes would take with a whole link that training also uses."""


def transfers(job: Job, fleet: Fleet, candidate: Candidate) -> list[Transfer]:
    """Return the transfers of one checkpoint."""
    every = (*_uploads(job, fleet, candidate), *_backups(job, fleet, candidate))
    return [transfer for transfer in every if transfer.usd or transfer.link_s]


def _uploads(job: Job, fleet: Fleet, candidate: Candidate) -> list[Transfer]:
    paths = {index: site.to_bucket for index, site in enumerate(fleet.sites) if site.to_bucket}
    sizes = {index: checkpoint_bytes(job, fleet, candidate, index) for index in paths}
    times_s = {index: sizes[index] / path.bytes_per_s for index, path in paths.items()}
    return [
        Transfer(
            kind="upload",
            source=fleet.sites[index].name,
            size_bytes=sizes[index],
            usd=path.usd_per_gb * sizes[index] / 1e9,
            duration_s=max(times_s.values()),  # All clusters skip the same steps.
            link_s=times_s[index] if len(fleet.sites) > 1 else 0.0,
        )
        for index, path in paths.items()
    ]


def _backups(job: Job, fleet: Fleet, candidate: Candidate) -> list[Transfer]:
    """Return the backups on links with a price. On a free link, the bandwidth limit of backups protects training."""
    clusters = len(fleet.sites)
    backups: list[Transfer] = []
    if clusters == 1 or not job.backup_bandwidth_fraction:
        return backups
    for index, site in enumerate(fleet.sites):
        path = fleet.paths[index, backup_partner(index, clusters)]
        if path.usd_per_gb:
            size = backup_bytes(job, fleet, candidate, index)
            backup = Transfer(
                kind="backup",
                source=site.name,
                size_bytes=size,
                usd=path.usd_per_gb * size / 1e9,
                duration_s=backup_duration_s(job, path, size),
                link_s=size / path.bytes_per_s,
            )
            backups.append(backup)
    return backups


def backup_duration_s(job: Job, path: Path, size_bytes: float) -> float:
    """Return the time that an expert backup takes within its bandwidth limit. The job must have backups."""
    limit = job.backup_bandwidth_fraction * (path.nominal_bytes_per_s or path.bytes_per_s)
    return size_bytes / min(limit, path.bytes_per_s)


def economic_interval_s(job: Job, fleet: Fleet, candidate: Candidate) -> float:
    """Return the interval at which transfers and lost work together cost least, or 0 without transfers.

    This is Young's formula, `sqrt(2 * cost * MTBF)`. The cost of a checkpoint is the training time that its price would
    rent, plus the time for which it occupies the busiest link. Both sides are pessimistic: training waits while the
    link is occupied, and every failure loses the whole fleet's work since the last checkpoint.
    """
    sent = transfers(job, fleet, candidate)
    if not sent:
        return 0.0
    usd_per_hour = sum(site.ranks * (site.usd_per_hour or ASSUMED_USD_PER_HOUR) for site in fleet.sites)
    cost_s = 3600 * sum(each.usd for each in sent) / usd_per_hour + max(each.link_s for each in sent)
    mtbf_s = 3600 / (fleet.interruptions_per_hour or ASSUMED_INTERRUPTIONS_PER_HOUR)
    interval_s = math.sqrt(2 * cost_s * mtbf_s)
    return interval_s if interval_s < 60 else 60.0 * round(interval_s / 60)


def transfers_per_step(job: Job, transfer: Transfer, interval_steps: int, step_s: float) -> float:
    """Return how often `transfer` is made per step, if periodic checkpoints are `interval_steps` apart.

    The last step is always saved. Every evaluation is assumed to be the best so far, so that it is saved too.
    """
    periodic = interval_steps if job.saves_periodically else math.inf
    best = job.best_checkpoint_every or math.inf
    both = math.lcm(interval_steps, job.best_checkpoint_every or 0) or math.inf
    most = step_s / max(step_s, transfer.duration_s)
    if job.tokens is None:
        return min(1 / periodic + 1 / best - 1 / both, most)
    earlier = math.ceil(job.steps) - 1
    saves = 1 + earlier // periodic + earlier // best - earlier // both
    return min(saves, 1 + round(most * earlier)) / (earlier + 1)
