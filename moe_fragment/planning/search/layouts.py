"""How a cluster runs its part: ZeRO stage, pipeline stages, micro-batches, spread experts, recomputation, offloading.

All clusters run the same number of stages and micro-batches, because their exchanges meet. The choice is by memory
first, then by seconds per step without other clusters.
"""

from __future__ import annotations

import bisect
import math
from collections.abc import Iterator
from dataclasses import dataclass, replace

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.compute import layer_times
from moe_fragment.planning.cost_model.local_collectives import local_collectives
from moe_fragment.planning.cost_model.memory import USABLE_SHARE, Memory, memory
from moe_fragment.planning.fleet import Fleet, Site
from moe_fragment.planning.job import Job
from moe_fragment.planning.layout import (
    cluster_partition,
    distinct_stages,
    expert_rows,
    has_frozen_stage,
    micro_batch_tokens,
    stage_ranks,
    stages,
)

MOST_MICRO_BATCHES = 1024


@dataclass(frozen=True, kw_only=True)
class ClusterCost:
    """One cluster under a candidate."""

    step_s: float
    """Compute, local collectives and bubble of a step."""
    memory: Memory
    """Memory of its fullest rank."""
    fits: bool


def family(candidate: Candidate) -> object:
    """What tells layouts apart for somebody who has one cluster."""
    return candidate.zero, candidate.stages > 1, candidate.recompute, candidate.offload


def padded_batches(fleet: Fleet, candidate: Candidate) -> tuple[int, ...]:
    """Sequences of each cluster if every micro-batch of every rank were as full as the fullest, which sets the pace."""
    slots = [stage_ranks(site, candidate) * candidate.micro_batches for site in fleet.sites]
    return tuple(math.ceil(batch / each) * each for batch, each in zip(candidate.batches, slots, strict=True))


class Layouts:
    """Finds layouts for one job; remembers what it computed of equal clusters.

    Args:
        job: what is trained.
        recompute: whether layers are; None for whichever is faster and fits.
        offload: whether the optimizer is; None for the same, on clusters that say how much memory their hosts have.
    """

    def __init__(self, job: Job, *, recompute: bool | None = None, offload: bool | None = None) -> None:
        self._job, self._recompute, self._offload = job, recompute, offload
        self._known: dict[tuple[object, ...], ClusterCost] = {}
        self._alike: dict[Site, int] = {}
        """Clusters by number, those that differ in name only by the same."""

    def inside(self, fleet: Fleet, candidate: Candidate, cluster: int) -> ClusterCost:
        """What a candidate asks of one cluster."""
        c, site = candidate.of(cluster), fleet.sites[cluster]
        number = self._alike.get(site)
        if number is None:
            number = self._alike.setdefault(replace(site, name="", flops_source=""), len(self._alike))
            self._alike[site] = number
        key = (
            number,
            (c.strategy, c.replicated, c.fragments, c.codec, c.early, c.exchange, c.row_codec),
            (c.zero, c.offload, c.recompute, c.stages, c.micro_batches, c.local_parallel, c.defer),
            (c.batches[cluster], sum(c.batches), c.pinned[cluster], len(c.pinned)),
            # Its layers; it serves the syncer.
            cluster_partition(self._job.model, c, cluster) if c.strategy == "pipeline" else cluster == 0,
        )
        if key not in self._known:
            self._known[key] = self._inside(fleet, c, cluster)
        return self._known[key]

    def best(self, fleet: Fleet, candidate: Candidate, *, every: bool = False) -> list[Candidate]:
        """The candidate with the layouts that are worth a closer look, the fastest inside its clusters first.

        The fastest, and the fastest with few micro-batches: where every micro-batch crosses the WAN, fewer are better.
        Where tokens travel, also the same of those whose micro-batches can take turns. Empty if nothing fits.
        With ``every`` the fastest of each `family` instead.
        """
        found: list[tuple[float, Candidate]] = []
        roomy: set[Candidate] = set()
        for layout in self._layouts(fleet, candidate):
            # What fits with its fewest micro-batches gains nothing by recomputing.
            if every or replace(layout, recompute=False) not in roomy:
                ways = self._fitting(fleet, layout)
                found += [(self.slowest_s(fleet, way), way) for way in ways]
                if ways and ways[0].micro_batches == next(self._micro_batches(fleet, layout)):
                    roomy.add(layout)
        if not found:
            return []
        if every:
            families: dict[object, Candidate] = {}
            for _, way in sorted(found, key=lambda pair: pair[0]):
                families.setdefault(family(way), way)
            return list(families.values())
        kinds = [found]
        if candidate.exchange == "tokens" and len(fleet.sites) > 1:
            kinds.append([pair for pair in found if pair[1].zero < 3])
        chosen: list[Candidate] = []
        for kind in filter(None, kinds):
            fastest = min(kind, key=lambda pair: pair[0])
            few = min(kind, key=lambda pair: (pair[1].offload, pair[1].micro_batches, pair[0]))
            chosen += [way for _, way in (fastest, few) if way not in chosen]
        return chosen

    def every(self, fleet: Fleet, candidate: Candidate) -> Iterator[Candidate]:
        """The candidate with every layout and number of micro-batches, whether they fit or not."""
        for layout in self._layouts(fleet, candidate):
            for count in self._micro_batches(fleet, layout):
                yield replace(layout, micro_batches=count)

    def _fitting(self, fleet: Fleet, layout: Candidate) -> list[Candidate]:
        """A layout with every number of micro-batches that fits.

        Without a pipeline more only add collectives: the fewest, and the fewest of those that waste least of the batch.
        """
        counts = list(self._micro_batches(fleet, layout))

        def fits(count: int) -> bool:
            return self.slowest_s(fleet, replace(layout, micro_batches=count)) < math.inf

        least = 0
        if not fits(counts[0]):
            if self._overflows(fleet, replace(layout, micro_batches=counts[0])):
                return []
            # More need less memory, but for the first few of a pipeline, which are all in flight.
            least = bisect.bisect_left(counts, True, lo=1, key=fits)
        chosen = counts[least:]
        if chosen and layout.stages == 1:
            tight = min(
                chosen, key=lambda count: sum(padded_batches(fleet, replace(layout, micro_batches=count)))
            )
            chosen = sorted({chosen[0], tight})
        return [replace(layout, micro_batches=count) for count in chosen if fits(count)]

    def _overflows(self, fleet: Fleet, candidate: Candidate) -> bool:
        """Whether the first cluster that it does not fit has no room for model states, which
        micro-batches do not change."""
        for cluster, site in enumerate(fleet.sites):
            found = self.inside(fleet, candidate, cluster)
            if not found.fits:
                return found.memory.states > USABLE_SHARE * site.memory_bytes
        return False

    def slowest_s(self, fleet: Fleet, candidate: Candidate) -> float:
        """Seconds of a step of the slowest cluster; infinite as soon as it does not fit one."""
        slowest = 0.0
        for cluster in range(len(fleet.sites)):
            slowest = max(slowest, self.inside(fleet, candidate, cluster).step_s)
            if slowest == math.inf:
                break
        return slowest

    def smallest(self, fleet: Fleet, candidate: Candidate) -> tuple[Candidate, list[ClusterCost]]:
        """The layout that comes nearest to fitting, and what it asks of each cluster."""

        def excess(layout: Candidate) -> float:
            return max(
                self.inside(fleet, layout, i).memory.total / site.memory_bytes
                for i, site in enumerate(fleet.sites)
            )

        every = [
            replace(layout, micro_batches=list(self._micro_batches(fleet, layout))[-1])
            for layout in self._layouts(fleet, candidate)
        ]
        best = min(every, key=excess)
        return best, [self.inside(fleet, best, i) for i in range(len(fleet.sites))]

    def _layouts(self, fleet: Fleet, candidate: Candidate) -> Iterator[Candidate]:
        """Every split that `launch` runs, recomputed or not; it offloads under ZeRO-3 without spread experts."""
        splits = list(self._splits(fleet, candidate))
        trainable = [layout for layout in splits if not has_frozen_stage(self._job.model, layout)]
        for layout in trainable or splits:
            offloads = [] if self._offload else [False]
            known = all(site.host_memory_bytes is not None for site in fleet.sites)
            if (
                layout.zero == 3
                and not layout.local_parallel
                and (self._offload or (self._offload is None and known))
            ):
                offloads.append(True)
            for offload in offloads:
                for recompute in (False, True) if self._recompute is None else (self._recompute,):
                    yield replace(layout, offload=offload, recompute=recompute)

    def _splits(self, fleet: Fleet, candidate: Candidate) -> Iterator[Candidate]:
        common = math.gcd(*(site.ranks for site in fleet.sites))
        clusters = len(fleet.sites) if candidate.strategy == "pipeline" else 1
        for count in (n for n in range(1, common + 1) if common % n == 0):
            if count * clusters > self._job.model.num_layers:
                break
            for zero in (1, 2, 3) if count == 1 else (1,):
                for spread in (False, True) if self._job.model.num_experts else (False,):
                    yield replace(candidate, stages=count, zero=zero, local_parallel=spread)

    def _micro_batches(self, fleet: Fleet, candidate: Candidate) -> Iterator[int]:
        """Powers of two, each less those that its size makes needless, up to one per sequence of a rank.

        A pipeline begins with one per two stages.
        """
        most = max(
            math.ceil(batch / stage_ranks(site, candidate))
            for batch, site in zip(candidate.batches, fleet.sites, strict=True)
        )
        if candidate.strategy == "pipeline":
            most = min(sum(candidate.batches) // stage_ranks(site, candidate) for site in fleet.sites)
        count = 1
        while count < min(candidate.stages // 2, most):
            count *= 2
        most, last = max(1, most), 0
        while last < most and count <= MOST_MICRO_BATCHES:
            if last < (needed := math.ceil(most / math.ceil(most / count))):
                yield (last := needed)
            count *= 2

    def _inside(self, fleet: Fleet, candidate: Candidate, cluster: int) -> ClusterCost:
        job, site = self._job, fleet.sites[cluster]
        held = candidate.replicated + candidate.pinned[cluster]
        used = memory(
            job, site, candidate, experts_held=held, cluster=cluster, rails=min(fleet.rails, site.ranks)
        )
        if not used.fits(site):
            return ClusterCost(step_s=math.inf, memory=used, fits=False)
        times = layer_times(
            job,
            site,
            tokens=micro_batch_tokens(job, site, candidate, cluster),
            updated_parameters=used.updated_parameters,
            candidate=candidate,
        )
        local = local_collectives(job, site, candidate, experts_held=held, cluster=cluster)
        rows = expert_rows(job, site, candidate, experts_held=held, cluster=cluster)
        one = max(
            times.stage_s(dense=stage.dense, sparse=stage.sparse, rows=rows, ends=stage.is_last)
            + (2 + times.recomputes) * stage.sparse * local.experts_s
            for stage in distinct_stages(stages(job.model, candidate, cluster))
        )
        one += 2 * local.stage_s
        compute = one * (candidate.micro_batches + candidate.stages - 1)
        return ClusterCost(
            step_s=compute + local.exposed_s(compute) + times.optimizer_s, memory=used, fits=True
        )
