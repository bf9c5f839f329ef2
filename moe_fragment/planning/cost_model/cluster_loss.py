"""Predicts what the remaining clusters do when one cluster fails.

They may wait, stop, run frozen copies of the missing experts, or train without those experts.

The prediction assumes that only one cluster fails at a time. It also assumes that the first checkpoint and any expert
backup already exist. Clusters can read each other's checkpoints only if `Job.expert_source` is `checkpoint`.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.frozen_replicas import replica_format, stored_bytes
from moe_fragment.planning.cost_model.layout import stage_ranks, stages
from moe_fragment.planning.cost_model.memory import Memory
from moe_fragment.planning.cost_model.parameters import count_trainable
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.prose import join_names
from moe_fragment.settings.replica_formats import FAILOVER_MEMORY_FRACTION
from moe_fragment.units import format_size

ALLOCATABLE_SHARE = 0.97
"""Fraction of device memory that the driver's context and libraries leave to PyTorch. Assumed, not fitted."""
_SOURCES = {
    "checkpoint": "its checkpoint",
    "backup": "its expert backup",
    "pretrained": "the pretrained weights",
    "initial": "the initial weights",
}
_WAIT = "the others save and wait for it"


@dataclass(frozen=True)
class ClusterLoss:
    """What the remaining clusters are predicted to do when one cluster fails, such as continue, wait or stop."""

    response: Literal["continue", "replicas", "wait", "stop", "mask"]
    """`continue` means that no step of the other clusters needs the lost cluster's experts."""
    description: str
    """A clause that completes "if the cluster is lost, ..."."""
    sources: tuple[str, ...] = ()
    """Origins of the replicas, newest first: `memory`, `checkpoint`, `backup`, `pretrained` or `initial`."""
    replica_bytes: Mapping[str, float] = field(default_factory=dict)
    """Additional memory per rank on each cluster that loads replicas."""
    fix: str = ""
    """How to avoid a wait that the settings do not ask for."""

    @property
    def halts_progress(self) -> bool:
        """Whether the run makes no useful progress until the failed cluster returns.

        This is true if the surviving clusters wait or stop. Training on with the missing experts hidden from the router
        also counts as no progress.
        """
        return self.response in ("wait", "stop", "mask")


def cluster_loss(
    job: Job, fleet: Fleet, candidate: Candidate, lost: int, memory: Sequence[Memory] = ()
) -> ClusterLoss:
    """Predict what the other clusters do when the cluster with index `lost` fails.

    The survivors may need spare memory to load frozen copies of the failed cluster's experts. `memory` gives each
    cluster's peak memory use before the failure. If `memory` is empty, the copies are assumed to fit.
    """
    if len(fleet.sites) == 1:
        return ClusterLoss("stop", "training stops, and resumes from the last checkpoint")
    if job.min_clusters >= len(fleet.sites):
        return ClusterLoss("stop", "the others save and stop (fabric.min_clusters)")
    if candidate.mode.splits_layers:
        return ClusterLoss("wait", f"{_WAIT}, because the pipeline needs its layers")
    if not candidate.pinned[lost]:
        return ClusterLoss("continue", "the others continue, because they hold all experts")
    if candidate.mode.masks_remote_experts:
        return ClusterLoss("continue", "the others continue with its experts masked, as in every step")
    if candidate.mode.keeps_replicas:
        return ClusterLoss(
            "replicas", "the others continue with the frozen replicas that they hold", ("memory",)
        )
    if job.on_cluster_loss == "mask":
        return ClusterLoss("mask", "the others continue with its experts masked (experts.on_cluster_loss)")
    if job.on_cluster_loss == "wait":
        return ClusterLoss("wait", f"{_WAIT} (experts.on_cluster_loss)")
    return _failover(job, fleet, candidate, lost, memory)


def _sources(job: Job, clusters: int, lost: int) -> dict[int, str]:
    """Find where the surviving clusters can load the experts of the failed cluster `lost`.

    The result maps each survivor's index to its newest source of weights: `checkpoint`, `backup`, `pretrained` or
    `initial`. Survivors without a source are omitted.
    """
    survivors = [cluster for cluster in range(clusters) if cluster != lost]
    if not count_trainable(job.model).experts:
        return dict.fromkeys(survivors, "pretrained" if job.is_pretrained else "initial")
    if job.expert_source == "checkpoint":
        return dict.fromkeys(survivors, "checkpoint")
    sources = dict.fromkeys(survivors if job.is_pretrained else (), "pretrained")
    if job.expert_source == "backup":
        sources[backup_partner(lost, clusters)] = "backup"
    return sources


def _failover(
    job: Job, fleet: Fleet, candidate: Candidate, lost: int, memory: Sequence[Memory]
) -> ClusterLoss:
    """Predict which clusters take over the experts of the failed cluster `lost`.

    Survivors load frozen copies of the experts into spare memory. Survivors with access to newer weights are chosen
    first. If no weights are available or the copies do not fit, the prediction is that training waits.
    """
    sites = fleet.sites
    sources = _sources(job, len(fleet.sites), lost)
    if not sources:
        return ClusterLoss(
            "wait",
            f"{_WAIT}, because they have no backup of its experts",
            fix="set fabric.backup_bandwidth_fraction, unless the clusters share a file system",
        )
    size = stored_bytes(job) * max(stage.sparse for stage in stages(job.model, candidate, lost))
    experts = candidate.pinned[lost]
    widths = {i: stage_ranks(sites[i], candidate) for i in sources}
    free = {
        i: ALLOCATABLE_SHARE * sites[i].memory_bytes - memory[i].total if memory else math.inf
        for i in sources
    }
    room = {
        i: widths[i] * int(min(experts, max(0.0, FAILOVER_MEMORY_FRACTION * free[i] / size))) for i in sources
    }
    if sum(room.values()) < experts:
        return ClusterLoss(
            "wait",
            f"{_WAIT}, because frozen replicas of its experts "
            f"({format_size(math.ceil(experts / sum(widths.values())) * size)} per rank) do not fit on "
            f"{join_names(sites[i].name for i in sources)}",
            fix=f"{_smaller_replicas(job)}free device memory with more train.gradient_accumulation_steps",
        )
    served = Counter[int]()
    for _ in range(experts):
        *_, server = min((sources[i] == "pretrained", served[i], i) for i in sources if served[i] < room[i])
        served[server] += 1
    added = {sites[i].name: math.ceil(number / widths[i]) * size for i, number in served.items()}
    used = tuple(dict.fromkeys(sources[i] for i in served))
    condition = (
        "" if all(math.isfinite(free[i]) for i in served) else "; training waits if that much is not free"
    )
    return ClusterLoss(
        "replicas",
        f"{join_names(added)} {'serves' if len(added) == 1 else 'serve'} its experts from frozen replicas of "
        f"{join_names(_SOURCES[source] for source in used)} "
        f"({format_size(max(added.values()))} more memory per rank{condition})",
        used,
        added,
    )


def _smaller_replicas(job: Job) -> str:
    """Return the first part of a fix that shrinks the replicas, or an empty string if they have 4 bits already."""
    layout = replica_format(job)
    if layout is not None and layout.bits == 4:
        return ""
    setting = "experts.replica_quantization" if job.expert_format is None else "model.expert_quantization"
    return f"set {setting}: int4, or "


def describe_losses(losses: Mapping[str, ClusterLoss]) -> list[str]:
    """Describe what the fleet does when each named cluster fails, in one sentence per distinct outcome."""
    names: dict[str, list[str]] = {}
    for name, loss in losses.items():
        names.setdefault(loss.description, []).append(name)
    return [f"if {' or '.join(group)} is lost, {description}" for description, group in names.items()]


def backup_partner(cluster: int, clusters: int) -> int:
    """Return who stores the expert backup of `cluster`. Clusters pair up in order; an odd last one uses the first."""
    return (cluster ^ 1) % clusters
