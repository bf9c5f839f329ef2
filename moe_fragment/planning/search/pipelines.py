"""Searches for the fastest way to run pipeline parallelism across clusters.

The search chooses each cluster's layer count and internal parallelism. Clusters get layers in proportion to their
speed, within their memory limits. This split assumes that dense and MoE layers cost the same, but the predicted step
time accounts for the difference.

Extra 1F1B warm-up micro-batches hide the delay between clusters. As in training, the number of extra micro-batches is
halved until the activations fit in memory.

A variable whose name ends in `_C` has one entry per cluster, in pipeline order.
"""

from __future__ import annotations

import bisect
import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.compute import layer_times
from moe_fragment.planning.cost_model.layout import boundary_bytes, micro_batch_tokens
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.pipeline_partition import link_warmup
from moe_fragment.planning.search.layouts import Layouts
from moe_fragment.planning.search.screen import Screen
from moe_fragment.settings.activation_checkpointing import Level

PRUNE_RATIO = 0.98
"""A layout is evaluated only if its rough step time is below this fraction of the best one so far."""


def best_pipeline(job: Job, fleet: Fleet, start: Candidate, layouts: Layouts) -> Candidate | None:
    """Return the fastest configuration for pipeline parallelism across clusters, or None if none fits in memory.

    `start` is the base configuration. `layouts` generates variants of `start` with different parallelism inside the
    clusters. The variants are compared by estimated step time. A variant is tried with the next level of activation
    checkpointing only if memory has limited it.
    """
    partitioners = sorted(
        (Partitioner(job, fleet, candidate, layouts) for candidate in layouts.every(fleet, start)),
        key=Partitioner.rough_s,
    )
    best_s = math.inf
    best = None
    while partitioners and partitioners[0].rough_s() < PRUNE_RATIO * best_s:
        partitioner = partitioners.pop(0)
        candidates = list(partitioner.fitting())
        if partitioner.fastest not in candidates and (smaller := partitioner.with_next_level()):
            bisect.insort(partitioners, smaller, key=Partitioner.rough_s)
        for candidate in candidates:
            if (step_s := Screen(job, fleet, candidate).step_s(candidate)) < best_s:
                best_s = step_s
                best = candidate
    return best


class Partitioner:
    """Divides the model's layers among the clusters of a pipeline.

    If `layout.layers` is set, those per-cluster layer counts are used unchanged.
    """

    def __init__(self, job: Job, fleet: Fleet, layout: Candidate, layouts: Layouts) -> None:
        self._job = job
        self._layout = layout
        self._fleet = fleet
        self._layouts = layouts
        self._count = job.model.num_layers
        self._stages_C = layout.stages_C
        self._layer_s_C: list[float] = []
        for index, site in enumerate(fleet.sites):
            tokens = micro_batch_tokens(job, site, layout.of(index), index)
            times = layer_times(
                job, site, tokens=tokens, candidate=layout.of(index), experts_held=layout.replicated
            )
            dense = job.model.dense_layers
            rows = tokens * job.model.top_k
            all_layers_s = times.stage_s(dense=dense, sparse=self._count - dense, rows=rows, ends=False)
            self._layer_s_C.append(all_layers_s / self._count)
        self._head_s = sum(times.ends)
        there, back = boundary_bytes(job, layout)
        pairs = [
            (fleet.paths[index, index + 1], fleet.paths[index + 1, index])
            for index in range(len(fleet.sites) - 1)
        ]
        self._links = [
            (
                there / down.bytes_per_s,
                back / up.bytes_per_s,
                down.one_way_s + down.jitter_s + up.one_way_s + up.jitter_s,
            )
            for down, up in pairs
        ]
        layers = layout.layers or self._partition([self._count] * len(fleet.sites))
        self._period_s = max(self._stage_s(index, count) for index, count in enumerate(layers))
        needed = max(
            link_warmup(period_s=self._period_s, there_s=there_s, back_s=back_s, rtt_s=rtt_s)
            for there_s, back_s, rtt_s in self._links
        )
        self.fastest = replace(
            layout, layers=layers, warmup_micro_batches=min(needed, layout.micro_batches - 1)
        )
        """The best partition and warm-up depth if memory were unlimited."""

    def rough_s(self) -> float:
        """Return a quick estimate of the step time in seconds, ignoring memory limits.

        The estimate starts with the time for one micro-batch to cross the whole pipeline. Every further micro-batch
        adds the time of the slowest stage or link. The layers are assigned to clusters as in `self.fastest`.
        """
        compute_s = sum(
            count * layer_s for count, layer_s in zip(self.fastest.layers, self._layer_s_C, strict=True)
        )
        pace_s = max(self._period_s, *(max(link[:2]) for link in self._links))
        return (
            compute_s + self._head_s + sum(map(sum, self._links)) + (self._layout.micro_batches - 1) * pace_s
        )

    def fitting(self) -> Iterator[Candidate]:
        """Yield pipeline configurations that fit in memory, from the longest 1F1B warm-up to the shortest.

        Extra warm-up micro-batches hide network delay but use memory, which can push layers onto slower clusters. The
        search therefore keeps halving the number of extra micro-batches. It stops once they displace no layers.
        """
        no_warmup = self.with_warmup(0)
        if no_warmup is None:
            return
        count = self.fastest.warmup_micro_batches
        while count:
            if (candidate := self.with_warmup(count)) is not None:
                yield candidate
                if candidate.layers == no_warmup.layers:
                    return
            count //= 2
        yield no_warmup

    def with_next_level(self) -> Partitioner | None:
        """Return the partitioner for the next level of activation checkpointing, unless not even the highest fits."""
        levels = self._layouts.levels(self._layout)
        higher = levels[levels.index(self._layout.checkpointing_level(self._job)) + 1 :]

        def at(level: Level) -> Partitioner:
            return Partitioner(self._job, self._fleet, replace(self._layout, recompute=level), self._layouts)

        return at(higher[0]) if higher and at(higher[-1]).with_warmup(0) else None

    def with_warmup(self, count: int) -> Candidate | None:
        """Return the fastest pipeline configuration that has `count` extra 1F1B warm-up micro-batches per link.

        The extra micro-batches hide the network delay between clusters, but use memory. Layers are moved off clusters
        that run out of memory. Return None if no assignment of layers fits.
        """
        candidate = replace(self.fastest, warmup_micro_batches=count)
        limit_C = [self._count] * len(self._stages_C)
        while full := [
            index
            for index in range(len(limit_C))
            if not self._layouts.cluster_cost(self._fleet, candidate, index).fits
        ]:
            if self._layout.layers or all(
                index in full or candidate.layers[index] == limit for index, limit in enumerate(limit_C)
            ):
                return None
            for index in full:
                limit_C[index] = self._capacity(candidate, index)
            if sum(limit_C) < self._count or any(map(int.__lt__, limit_C, self._stages_C, strict=True)):
                return None
            candidate = replace(candidate, layers=self._partition(limit_C))
        return candidate

    def _capacity(self, candidate: Candidate, index: int) -> int:
        """Return the largest number of layers that fits in the memory of cluster `index`.

        Call this when the pipeline configuration `candidate` gives that cluster too many layers. The binary search only
        tries counts below `candidate.layers[index]`.
        """
        neighbour = index - 1 if index else 1

        def overflows(count: int) -> bool:
            layers = [*candidate.layers]
            layers[neighbour] += layers[index] - count
            layers[index] = count
            return not self._layouts.cluster_cost(
                self._fleet, replace(candidate, layers=tuple(layers)), index
            ).fits

        return (
            bisect.bisect_left(range(candidate.layers[index]), True, lo=self._stages_C[index], key=overflows)
            - 1
        )

    def _stage_s(self, index: int, count: int) -> float:
        """Return the seconds per micro-batch of the slowest pipeline stage in cluster `index`.

        A cluster can run several stages. `count` is the number of layers to divide among those stages.
        """
        stages = self._stages_C[index]
        layer_s = self._layer_s_C[index]
        head_s = self._head_s if index == len(self._stages_C) - 1 else 0.0
        return max(math.ceil(count / stages) * layer_s, count // stages * layer_s + head_s)

    def _partition(self, limit_C: Sequence[int]) -> tuple[int, ...]:
        """Return the number of layers for each cluster, at most `limit_C[i]` for cluster `i`.

        Every pipeline stage gets one layer first. The remaining layers are added greedily to minimize the time of the
        slowest stage.
        """
        spare = self._count - sum(self._stages_C)
        offers = sorted(
            (self._stage_s(index, count), count / stages, index)
            for index, (stages, limit) in enumerate(zip(self._stages_C, limit_C, strict=True))
            for count in range(stages + 1, min(limit, stages + spare) + 1)
        )
        more = Counter(index for *_, index in offers[:spare])
        return tuple(stages + more[index] for index, stages in enumerate(self._stages_C))
