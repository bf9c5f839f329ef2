"""Chooses the layout: the parallelism and memory settings inside clusters.

These are the ZeRO stage, pipelining, expert parallelism, activation checkpointing and optimizer offloading.

All clusters use the same number of stages and micro-batches, because their token exchanges must line up. Layouts
that fit in memory are ranked by their step time without cross-cluster communication.
"""

from __future__ import annotations

import bisect
import math
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial
from itertools import takewhile

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.candidate_rules import allows
from moe_fragment.planning.cost_model.compute import layer_times
from moe_fragment.planning.cost_model.frozen_replicas import compute_change
from moe_fragment.planning.cost_model.layout import (
    cluster_partition,
    distinct_stages,
    expert_rows,
    has_frozen_stage,
    micro_batch_tokens,
    stage_ranks,
    stages,
)
from moe_fragment.planning.cost_model.local_collectives import local_collectives
from moe_fragment.planning.cost_model.memory import USABLE_SHARE, Memory, memory
from moe_fragment.planning.fleet import Fleet, Site
from moe_fragment.planning.job import Job
from moe_fragment.settings.activation_checkpointing import Level, useful_levels

MOST_MICRO_BATCHES = 1024
_PAST_OPTIMUM = 1.1
"""Once more micro-batches have made a pipeline this much slower, even more are not tried."""
_WITHOUT_RECOMPUTATION = 0.75
"""The share of a step that is expected to remain without recomputation: three of four passes."""


@dataclass(frozen=True, kw_only=True)
class ClusterCost:
    """The step time and memory use of one cluster under a training configuration."""

    step_s: float
    """Compute, intra-cluster communication and pipeline bubble per step. Infinite if memory is exceeded."""
    memory: Memory
    fits: bool


def family(candidate: Candidate) -> object:
    """Return a key for grouping similar single-cluster plans.

    Two plans share a key if they agree on the ZeRO stage and on whether to use pipelining, activation checkpointing and
    optimizer offloading.
    """
    return candidate.zero, candidate.stages > 1, bool(candidate.recompute), candidate.offload


def padded_batches(fleet: Fleet, candidate: Candidate) -> tuple[int, ...]:
    """Round each cluster's batch size up so that all its ranks and micro-batches get equally many sequences.

    This adds no compute time, because a partly filled micro-batch is assumed to take as long as a full one.
    """
    slots = [stage_ranks(site, candidate) * candidate.micro_batches for site in fleet.sites]
    return tuple(math.ceil(batch / size) * size for batch, size in zip(candidate.batches, slots, strict=True))


def fullness(usage: list[tuple[Memory, Site]]) -> float:
    """Return the largest fraction of accelerator memory that any cluster needs."""
    return max(used.total / site.memory_bytes for used, site in usage)


class Layouts:
    """Chooses a job's parallelism and memory settings inside clusters, caching the results for identical clusters.

    Args:
        recompute: the level of activation checkpointing. None tries the lowest levels that fit.
        offload: whether to offload the optimizer. None tries both if every cluster's host memory size is known.
        recompute_zero3: whether ZeRO-3 requires all layers to be recomputed. Otherwise, experts stay gathered until
            backward, which the memory estimate omits.
        assume_host_memory: whether `offload=None` also tries offloading to hosts whose memory size is unknown.
        pipelines: whether a cluster may have several pipeline stages.
    """

    def __init__(
        self,
        job: Job,
        *,
        recompute: Level | None = None,
        offload: bool | None = None,
        recompute_zero3: bool = False,
        assume_host_memory: bool = False,
        pipelines: bool = True,
    ) -> None:
        self._job = job
        self._recompute = recompute
        self._offload = offload
        self._recompute_zero3 = recompute_zero3
        self._assume_host_memory = assume_host_memory
        self._pipelines = pipelines
        self._cache: dict[tuple[object, ...], ClusterCost] = {}
        self._site_ids: dict[Site, int] = {}
        """A cache ID for each cluster. Clusters that differ only in name share an ID."""

    def cluster_cost(self, fleet: Fleet, candidate: Candidate, cluster: int) -> ClusterCost:
        """Estimate one cluster's step time and memory under `candidate`, ignoring cross-cluster communication."""
        c = candidate.of(cluster)
        site = fleet.sites[cluster]
        number = self._site_ids.get(site)
        if number is None:
            number = self._site_ids.setdefault(replace(site, name="", flops_source=""), len(self._site_ids))
            self._site_ids[site] = number
        key = (
            number,
            (c.strategy, c.replicated, c.fragments, c.codec, c.overlap_grad_reduce, c.exchange, c.row_codec),
            (c.zero, c.offload, c.recompute, c.stages, c.micro_batches, c.expert_parallel, c.delay_wgrad),
            (c.interleave, c.exchange_every, c.overlap_forward_backward),
            (c.batches[cluster], sum(c.batches), c.pinned[cluster], len(c.pinned)),
            # Position matters only for a pipeline's layers, and because cluster 0 hosts the asynchronous server.
            cluster_partition(self._job.model, c, cluster) if c.mode.splits_layers else None,
            cluster == 0 and c.mode.sync.asynchronous,
        )
        if key not in self._cache:
            self._cache[key] = self._estimate(fleet, c, cluster)
        return self._cache[key]

    def best(self, fleet: Fleet, candidate: Candidate, *, every: bool = False) -> list[Candidate]:
        """Return copies of the plan `candidate` with the most promising layouts that fit in memory, fastest first.

        A layout is a choice of parallelism and memory settings inside clusters. By default, the result has:

        * The fastest layout.
        * The layout with the fewest micro-batches, because each micro-batch may cross the WAN.
        * If tokens are sent between clusters, the same two picks for ZeRO-1 and for ZeRO-2. Only those can
          overlap token transfers with compute.
        * If tokens or weights are sent, the variants of the second pick with more micro-batches and less recomputation.

        With `every`, the result instead has the fastest layout for each combination of ZeRO stage, pipelining,
        activation checkpointing and optimizer offloading.
        """
        step_s = partial(self.slowest_s, fleet)
        options = [
            option
            for layout in self._layouts(fleet, candidate)
            for option in self._at_extreme_levels(fleet, layout, every=every)
        ]
        if every:
            families = defaultdict(list)
            for option in options:
                families[family(option)].append(option)
            return sorted((self._fastest(fleet, members) for members in families.values()), key=step_s)
        kinds = [options]
        if candidate.mode.dispatches_tokens and len(fleet.sites) > 1:
            overlapping = [option for option in options if allows(option, interleave=2)]
            kinds += [[option for option in overlapping if option.zero == zero] for zero in (1, 2)]
        chosen: list[Candidate] = []
        for kind in filter(None, kinds):
            few = min(kind, key=lambda option: (option.offload, option.micro_batches, step_s(option)))
            # Per number of micro-batches, a lower level replaces the highest one.
            by_count = {option.micro_batches: option for option in (few, *self._at_lower_levels(fleet, few))}
            fewest, *more = by_count.values()
            chosen += [self._fastest(fleet, kind), fewest]
            if candidate.uses_remote_experts and len(fleet.sites) > 1:
                chosen += more
        return list(dict.fromkeys(chosen))

    def levels(self, layout: Candidate) -> tuple[Level, ...]:
        """Return the levels of activation checkpointing that `layout` may use, from the fastest to the smallest."""
        if self._recompute_zero3 and layout.zero == 3:
            return (True,)
        return useful_levels(layout.zero) if self._recompute is None else (self._recompute,)

    def every(self, fleet: Fleet, candidate: Candidate) -> Iterator[Candidate]:
        """Yield all variants of the training plan `candidate`, even those that do not fit in memory.

        The variants differ in intra-cluster parallelism, offloading and the number of micro-batches. Each has the
        first of its `levels`.
        """
        for layout in self._layouts(fleet, candidate):
            for count in self._micro_batches(fleet, layout):
                yield replace(layout, micro_batches=count)

    def _at_extreme_levels(self, fleet: Fleet, layout: Candidate, *, every: bool) -> list[Candidate]:
        """Return the copies of `layout` that fit with its lowest or its highest level of activation checkpointing."""
        levels = self.levels(layout)
        options = self._fitting(fleet, layout)
        # Checkpointing cannot help a layout that already fits with its fewest micro-batches.
        is_roomy = options and options[0].micro_batches == next(self._micro_batches(fleet, layout))
        if len(levels) > 1 and (every or not is_roomy):
            options += self._fitting(fleet, replace(layout, recompute=levels[-1]))
        return options

    def _at_lower_levels(self, fleet: Fleet, option: Candidate) -> Iterator[Candidate]:
        """Yield ever faster copies of an `option` that recomputes all layers, with as many micro-batches or more.

        Each has the lowest level that fits. They end where no checkpointing is needed.
        """
        step_s = partial(self.slowest_s, fleet)
        levels = self.levels(option)[1:-1] if option.recompute else ()
        fastest = option
        for count in self._micro_batches(fleet, option):
            if count < option.micro_batches:
                continue
            if not levels or step_s(replace(option, recompute=False, micro_batches=count)) < math.inf:
                return
            lowered = (replace(option, recompute=level, micro_batches=count) for level in reversed(levels))
            fitting = list(takewhile(lambda each: step_s(each) < math.inf, lowered))
            # More micro-batches need no higher level. With few layers, some fractions are alike, and the highest wins.
            levels = levels[: len(levels) - len(fitting) + 1]
            if (faster := min([fastest, *fitting], key=step_s)) is not fastest:
                yield (fastest := faster)

    def _fastest(self, fleet: Fleet, options: list[Candidate]) -> Candidate:
        """Return the fastest of `options` and of their copies with lower levels of activation checkpointing."""
        step_s = partial(self.slowest_s, fleet)
        fastest = min(options, key=step_s)
        for option in sorted(options, key=step_s):
            if _WITHOUT_RECOMPUTATION * step_s(option) >= step_s(fastest):
                break
            fastest = min([fastest, *self._at_lower_levels(fleet, option)], key=step_s)
        return fastest

    def _fitting(self, fleet: Fleet, layout: Candidate) -> list[Candidate]:
        """Find micro-batch counts with which the training plan `layout` fits in memory.

        The result has one copy of `layout` per count. With a pipeline, counts are kept until they slow it down.

        Without a pipeline, extra micro-batches only add communication, so at most two counts are kept. One is the
        smallest count that fits. The other needs the least padding to divide the batch evenly.
        """
        counts = list(self._micro_batches(fleet, layout))

        def fits(count: int) -> bool:
            return self.slowest_s(fleet, replace(layout, micro_batches=count)) < math.inf

        least = 0
        if not fits(counts[0]):
            if self._overflows(fleet, replace(layout, micro_batches=counts[0])):
                return []
            # Memory falls with the count, except for a pipeline's first few micro-batches, which are all in flight.
            least = bisect.bisect_left(counts, True, lo=1, key=fits)
        chosen = counts[least:]
        if chosen and layout.stages == 1:
            tight = min(
                chosen, key=lambda count: sum(padded_batches(fleet, replace(layout, micro_batches=count)))
            )
            chosen = sorted({chosen[0], tight})
        options = []
        fastest_s = math.inf
        for count in chosen:
            option = replace(layout, micro_batches=count)
            step_s = self.slowest_s(fleet, option)
            if step_s == math.inf:
                continue
            options.append(option)
            if step_s > _PAST_OPTIMUM * fastest_s:
                break
            fastest_s = min(fastest_s, step_s)
        return options

    def _overflows(self, fleet: Fleet, candidate: Candidate) -> bool:
        """Return whether parameters, gradients and optimizer state alone exceed a cluster's memory.

        If so, smaller micro-batches cannot make the plan fit. If several clusters run out of memory, only the first is
        examined.
        """
        for cluster, site in enumerate(fleet.sites):
            cost = self.cluster_cost(fleet, candidate, cluster)
            if not cost.fits:
                return cost.memory.states > USABLE_SHARE * site.memory_bytes
        return False

    def slowest_s(self, fleet: Fleet, candidate: Candidate) -> float:
        """Return the step time of the slowest cluster, or infinity if any cluster runs out of memory."""
        slowest = 0.0
        for cluster in range(len(fleet.sites)):
            slowest = max(slowest, self.cluster_cost(fleet, candidate, cluster).step_s)
            if slowest == math.inf:
                break
        return slowest

    def smallest(self, fleet: Fleet, candidate: Candidate) -> list[tuple[Memory, Site]]:
        """Return each cluster's memory use under the most memory-efficient settings.

        This tries the plan `candidate` with every supported parallelism and memory-saving option. It picks the settings
        that minimize the highest accelerator memory utilization of any cluster.
        """

        def usage(layout: Candidate) -> list[tuple[Memory, Site]]:
            most = max(self._micro_batches(fleet, layout))
            layout = replace(layout, recompute=self.levels(layout)[-1], micro_batches=most)
            return [(self.cluster_cost(fleet, layout, i).memory, site) for i, site in enumerate(fleet.sites)]

        return min(map(usage, self._layouts(fleet, candidate)), key=fullness)

    def _layouts(self, fleet: Fleet, candidate: Candidate) -> Iterator[Candidate]:
        """Yield variants of the training plan `candidate`.

        Each variant is a supported combination of intra-cluster parallelism and optimizer offloading, with the first of
        its `levels`. Offloading is tried only with ZeRO-3.
        """
        splits = list(self._splits(fleet, candidate))
        trainable = [layout for layout in splits if not has_frozen_stage(self._job.model, layout)]
        knows_hosts = all(site.host_memory_bytes is not None for site in fleet.sites)
        may_offload = (knows_hosts or self._assume_host_memory) if self._offload is None else self._offload
        for layout in trainable or splits:
            offloads = [] if self._offload else [False]
            if may_offload and layout.zero == 3 and allows(layout, offload=True):
                offloads.append(True)
            for offload in offloads:
                yield replace(layout, offload=offload, recompute=self.levels(layout)[0])

    def _splits(self, fleet: Fleet, candidate: Candidate) -> Iterator[Candidate]:
        common = math.gcd(*(site.ranks for site in fleet.sites)) if self._pipelines else 1
        clusters = len(fleet.sites) if candidate.mode.splits_layers else 1
        for count in (n for n in range(1, common + 1) if common % n == 0):
            if count * clusters > self._job.model.most_stages:
                break
            can_shard_experts = self._job.model.num_experts and any(
                site.ranks > count for site in fleet.sites
            )
            for zero in (1, 2, 3):
                for expert_parallel in (False, True) if can_shard_experts else (False,):
                    if allows(candidate, stages=count, zero=zero, expert_parallel=expert_parallel):
                        yield replace(candidate, stages=count, zero=zero, expert_parallel=expert_parallel)

    def _micro_batches(self, fleet: Fleet, candidate: Candidate) -> Iterator[int]:
        """Yield the numbers of micro-batches per step that the planner should try, in increasing order.

        The count starts at 1, or at about half the number of pipeline stages. It doubles until a micro-batch has one
        sequence per rank. If a lower count gives the same micro-batch size, the lower count is yielded instead.
        """
        most = max(
            math.ceil(batch / stage_ranks(site, candidate))
            for batch, site in zip(candidate.batches, fleet.sites, strict=True)
        )
        if candidate.mode.splits_layers:
            most = min(sum(candidate.batches) // stage_ranks(site, candidate) for site in fleet.sites)
        count = 1
        while count < min(candidate.stages // 2, most):
            count *= 2
        most = max(1, most)
        last = 0
        while last < most and count <= MOST_MICRO_BATCHES:
            if last < (needed := math.ceil(most / math.ceil(most / count))):
                yield (last := needed)
            count *= 2

    def _estimate(self, fleet: Fleet, candidate: Candidate, cluster: int) -> ClusterCost:
        job = self._job
        site = fleet.sites[cluster]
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
            experts_held=held,
        )
        local = local_collectives(job, site, candidate, experts_held=held, cluster=cluster)
        rows = expert_rows(job, site, candidate, experts_held=held, cluster=cluster)
        replicas = compute_change(job, site, candidate, cluster, wgrad_s=rows * times.expert_row.parameters_s)
        micro_batch_s = max(
            times.stage_s(dense=stage.dense, sparse=stage.sparse, rows=rows, ends=stage.is_last)
            + (2 + times.recomputed_share) * stage.sparse * local.experts_s
            + stage.sparse * (sum(replicas) + times.recomputed_share * replicas.forward_s)
            for stage in distinct_stages(stages(job.model, candidate, cluster))
        )
        micro_batch_s += 2 * local.stage_s
        compute = micro_batch_s * (candidate.micro_batches + candidate.stages - 1)
        return ClusterCost(
            step_s=compute + local.exposed_s(compute) + times.optimizer_s, memory=used, fits=True
        )
