"""A pipeline across clusters: the layers of each, the cover of links, and the layout that is fastest with them.

Layers are given out by speed, as far as memory lets; where cover does not fit it is halved, as in a run. Dense layers
count like those with experts here, and as what they are in every prediction.

Legend: C clusters, in the order of the chain.
"""

from __future__ import annotations

import bisect
import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.compute import layer_times
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.layout import boundary_bytes, micro_batch_tokens
from moe_fragment.planning.pipeline_partition import link_warmup
from moe_fragment.planning.search.layouts import Layouts
from moe_fragment.planning.search.screen import Screen

PRUNE_RATIO = 0.98
"""A layout is looked at if its compute and links alone take less than that part of the best step so far."""


def best_pipeline(job: Job, fleet: Fleet, start: Candidate, layouts: Layouts) -> Candidate | None:
    """The candidate with the layout, layers and cover whose step is shortest by closed form; None if none fits."""
    chains = sorted(
        (Partitioner(job, fleet, way, layouts) for way in layouts.every(fleet, start)),
        key=Partitioner.rough_s,
    )
    best_s, best = math.inf, None
    for chain in chains:
        if chain.rough_s() >= PRUNE_RATIO * best_s:
            break
        for way in chain.fitting():
            if (step_s := Screen(job, fleet, way).step_s(way)) < best_s:
                best_s, best = step_s, way
    return best


class Partitioner:
    """Ways to cut one layout.

    Args:
        job: what is trained.
        fleet: the clusters of the chain.
        layout: with the strategy `pipeline`; its `layers` stay if it has any.
        layouts: of the job; knows what fits.
    """

    def __init__(self, job: Job, fleet: Fleet, layout: Candidate, layouts: Layouts) -> None:
        self._layout, self._fleet, self._layouts = layout, fleet, layouts
        self._count, self._stages_C = job.model.num_layers, layout.stages_C
        self._layer_s_C: list[float] = []
        for at, site in enumerate(fleet.sites):
            tokens = micro_batch_tokens(job, site, layout.of(at), at)
            times = layer_times(job, site, tokens=tokens, candidate=layout.of(at))
            dense, rows = job.model.dense_layers, tokens * job.model.top_k
            whole_s = times.stage_s(dense=dense, sparse=self._count - dense, rows=rows, ends=False)
            self._layer_s_C.append(whole_s / self._count)
        self._head_s = sum(times.ends)
        there, back = boundary_bytes(job, layout)
        pairs = [(fleet.paths[at, at + 1], fleet.paths[at + 1, at]) for at in range(len(fleet.sites) - 1)]
        self._links = [
            (
                there / on.bytes_per_s,
                back / off.bytes_per_s,
                on.one_way_s + on.jitter_s + off.one_way_s + off.jitter_s,
            )
            for on, off in pairs
        ]
        layers = layout.layers or self._cut([self._count] * len(fleet.sites))
        self._period_s = max(self._stage_s(at, count) for at, count in enumerate(layers))
        needed = max(
            link_warmup(period_s=self._period_s, there_s=there_s, back_s=back_s, rtt_s=rtt_s)
            for there_s, back_s, rtt_s in self._links
        )
        self.fastest = replace(layout, layers=layers, cover=min(needed, layout.micro_batches - 1))
        """If memory were no limit."""

    def rough_s(self) -> float:
        """Seconds of a step of `fastest`: one micro-batch there and back, the others at the pace of what is slowest."""
        own_s = sum(count * each for count, each in zip(self.fastest.layers, self._layer_s_C, strict=True))
        pace_s = max(self._period_s, *(max(link[:2]) for link in self._links))
        return own_s + self._head_s + sum(map(sum, self._links)) + (self._layout.micro_batches - 1) * pace_s

    def fitting(self) -> Iterator[Candidate]:
        """What fits, with ever less cover, as long as memory decides the cut."""
        bare = self.with_warmup(0)
        if bare is None:
            return
        count = self.fastest.cover
        while count:
            if (way := self.with_warmup(count)) is not None:
                yield way
                if way.layers == bare.layers:
                    return
            count //= 2
        yield bare

    def with_warmup(self, count: int) -> Candidate | None:
        """The fastest cut that fits with so much cover; None if none does."""
        way, most_C = replace(self.fastest, cover=count), [self._count] * len(self._stages_C)
        while full := [
            at for at in range(len(most_C)) if not self._layouts.inside(self._fleet, way, at).fits
        ]:
            if self._layout.layers or all(
                at in full or way.layers[at] == most for at, most in enumerate(most_C)
            ):
                return None
            for at in full:
                most_C[at] = self._room(way, at)
            if sum(most_C) < self._count or any(map(int.__lt__, most_C, self._stages_C)):
                return None
            way = replace(way, layers=self._cut(most_C))
        return way

    def _room(self, way: Candidate, at: int) -> int:
        """The most layers that fit a cluster which has too many."""
        neighbour = at - 1 if at else 1

        def overflows(count: int) -> bool:
            layers = [*way.layers]
            layers[at], layers[neighbour] = count, layers[neighbour] + layers[at] - count
            return not self._layouts.inside(self._fleet, replace(way, layers=tuple(layers)), at).fits

        return bisect.bisect_left(range(way.layers[at]), True, lo=self._stages_C[at], key=overflows) - 1

    def _stage_s(self, at: int, count: int) -> float:
        """What a micro-batch takes on the slowest stage of a cluster with so many layers."""
        stages, layer_s = self._stages_C[at], self._layer_s_C[at]
        head_s = self._head_s if at == len(self._stages_C) - 1 else 0.0
        return max(math.ceil(count / stages) * layer_s, count // stages * layer_s + head_s)

    def _cut(self, most_C: Sequence[int]) -> tuple[int, ...]:
        """Every stage has a layer, and each further one goes where it makes the shortest slowest stage."""
        spare = self._count - sum(self._stages_C)
        offers = sorted(
            (self._stage_s(at, count), count / stages, at)
            for at, (stages, most) in enumerate(zip(self._stages_C, most_C, strict=True))
            for count in range(stages + 1, min(most, stages + spare) + 1)
        )
        more = Counter(at for *_, at in offers[:spare])
        return tuple(stages + more[at] for at, stages in enumerate(self._stages_C))
